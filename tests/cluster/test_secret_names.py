"""Values whose names mark them as secrets are hidden, and a model's or a dataset's settings are not."""

import json

import pytest

from ripieno._shared.code_importer import SourceFiles
from ripieno.cluster.secret_names import is_secret
from ripieno.cluster.text_sanitizing import redact
from ripieno.orchestrator.engine.storage.code_copies import copy_folders, list_withheld_files, remove_private_files
from ripieno.orchestrator.engine.storage.uris import redact_source, redact_spec
from ripieno.orchestrator.runs.preflight.validate_spec import check_statically
from ripieno.orchestrator.spec import Spec, SpecInvalid
from tests.support.user_projects import write_files

SECRET = "made-up-123"


@pytest.mark.parametrize(
    "text",
    [
        "python a.py --hf_token={} --lr 0.1",
        "python a.py --api-key {} --lr 0.1",
        "python a.py --lr 0.1 --password '{} and more'",
        "python a.py +wandb.apiKey={}",
        "export HF_TOKEN={}; python a.py",
        'AWS_SECRET_ACCESS_KEY="{}" python a.py',
        "Namespace(lr=0.1, hub_token='{}')",
        '{{"OPENAI_KEY": "{}", "lr": 0.1}}',
    ],
)
def test_a_named_secret_is_hidden_in_text(text):
    assert SECRET not in redact(text.format(SECRET))
    assert redact(text.format(SECRET)).replace("***", "{}") == text.replace(" and more", "").format("{}")


@pytest.mark.parametrize(
    "text",
    [
        "--pad_token=padding --eos-token </s> --text_key body --max_new_token 1024 --tokenizer gpt2-large",
        "--use_auth_token true --token=$HF_TOKEN --api-key --verbose --tls-key certs/a.pem",
        "sorted(rows, key=lambda row: row); the token expired; PWD=/home/ann monkey=banana",
    ],
)
def test_other_values_stay(text):
    assert redact(text) == text


def test_a_spec_hides_arguments_variables_and_keys():
    spec = {
        "command": {"args": ["sh", f"--hf_token=a {SECRET}", "--api-key", SECRET, "--name", "run-1"]},
        "environment": {"variables": {"WANDB_API_KEY": SECRET, "MODE": "online"}, "secrets": ["HF_TOKEN"]},
        "train": {"model": {"token": SECRET, "pad_token": "padding"}},
    }
    assert redact_spec(spec) == json.loads(json.dumps(spec).replace(f"a {SECRET}", "***").replace(SECRET, "***"))


def test_no_key_of_ripieno_looks_like_a_secret():
    schema = Spec.model_json_schema()
    keys = {key for section in (schema, *schema["$defs"].values()) for key in section.get("properties", ())}
    assert [key for key in keys if is_secret(key, SECRET)] == []


def test_python_code_keeps_its_arguments_and_a_shell_script_does_not():
    assert redact_source("a.py", b"login(token=token)") == b"login(token=token)"
    assert redact_source("a.sh", f"HF_TOKEN={SECRET} python a.py".encode()) == b"HF_TOKEN=*** python a.py"


@pytest.mark.parametrize(
    "code",
    [
        'HF_TOKEN = "{}"',
        "api_key: str | None = '{}'",
        'self.password = (\n    "{}"\n)',
        'SECRET = b"""{}"""',
        'login(token="{}", add_to_git_credential=True)',
        'def connect(host, db_password="{}"): ...',
        'os.environ["WANDB_API_KEY"] = "{}"',
        'os.environ.setdefault("HF_TOKEN", "{}")',
        'token = os.getenv("HF_TOKEN", "{}")',
        'parser.add_argument("--api-key", type=str, default="{}")',
        'settings = {{"access_token": "{}", "lr": 0.1}}',
        '# OPENAI_KEY = "{}"',
        'os.system("upload --api-key {} model.pt")',
    ],
)
def test_a_named_string_is_hidden_in_python_code(code):
    assert redact_source("a.py", code.format("0123456789abcdef" * 2).encode()).decode() == code.format("***")


def test_an_issued_token_needs_no_name():
    assert redact_source("a.py", b'login("hf_' + b"q7Zx" * 8 + b'")') == b'login("***")'


@pytest.mark.parametrize(
    "code",
    [
        'caption_key = "caption_text"; token = "<|endoftext|>"; sorted(rows, key="validation_loss")',
        'checkpoint_key = "model_state_dict"; lookup_key = "encoder.layers.11.weight"; sos_token = "startofseq"',
        'api_key = os.environ["OPENAI_API_KEY"]; API_KEY = "OPENAI_API_KEY"; names = ["api_key", "api_secret"]',
        'password = "Enter your password"; secret = f"{prefix}-suffix"; credentials = "/etc/cloud/account"',
        'if api_key == "undefined": raise ValueError("pass --api-key explicitly")',
    ],
)
def test_other_strings_stay_in_python_code(code):
    assert redact_source("a.py", code.encode()).decode() == code


def list_refused(**spec):
    try:
        check_statically(spec)
    except SpecInvalid as error:
        problems = error.problems
    else:
        problems = ()
    assert SECRET not in str(problems)
    return [".".join(map(str, problem.keys)) for problem in problems]


@pytest.mark.parametrize(
    ("model", "refused"),
    [
        ({"hf_token": SECRET}, "hf_token"),
        ({"hub": [{"password": SECRET}]}, "hub.0.password"),
        ({"weights": f"https://ann:{SECRET}@example.org/a.pt"}, "weights"),
        ({"weights": f"https://example.org/a.pt?sig={SECRET}"}, "weights"),
        ({"hf_token": "secret:UNLISTED"}, "hf_token"),
        ({"hf_token": "secret:LISTED", "caption_key": "caption_text", "data": "abfss://train@lake/a"}, ""),
    ],
)
def test_a_models_arguments_name_a_secret_instead_of_holding_it(model, refused):
    spec = {"task": "a:B", "environment": {"secrets": ["LISTED"]}}
    train = {"workers": 1, "model": model}
    assert list_refused(**spec, train=train) == [f"train.model.{refused}"] * bool(refused)
    later = list_refused(**spec, train=train, then=[{"train": train}])
    assert {*later} == ({f"{stage}train.model.{refused}" for stage in ("", "then.0.")} if refused else set())


@pytest.mark.parametrize("value", [SECRET, "secret:LISTED"])
def test_an_objectives_configuration_takes_no_secret(value):
    search = {
        "objective": "a:b",
        "workers": 1,
        "space": {"x": {"choice": [1, 2]}, "api_key": {"choice": [value, "none"]}},
        "metric": "loss",
    }
    assert list_refused(search=search, environment={"secrets": ["LISTED"]}) == ["search.space.api_key.choice.0"]


def test_a_backup_lacks_the_python_files_with_secrets(tmp_path):
    files = {"a.py": f'API_KEY = "{SECRET}"', "b.py": 'DATA = "abfss://train@lake/a"'}
    shared = remove_private_files(copy_folders([str(write_files(tmp_path, files))]))
    assert [*SourceFiles(shared).members] == [str(tmp_path / "b.py")]
    assert SourceFiles(shared).read(str(tmp_path / "b.py")).decode() == files["b.py"]
    assert list_withheld_files(shared, files) == [str(tmp_path / "a.py")]
