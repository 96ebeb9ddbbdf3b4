"""Values whose names mark them as secrets are hidden, and a model's or a dataset's settings are not."""

import json

import pytest

from ripieno.cluster.secret_names import is_secret
from ripieno.cluster.text_sanitizing import redact
from ripieno.orchestrator.engine.storage.uris import redact_source, redact_spec
from ripieno.orchestrator.spec import Spec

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
