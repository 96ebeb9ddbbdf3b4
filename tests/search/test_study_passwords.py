"""The pickled Optuna study that a run and its backup hold has no password."""

import pickle

import optuna
import pytest

from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.search.trials.optuna.optuna_study_advisor import StudyAdvisor


def make_advisor(tmp_path, url):
    storage = optuna.storages.RDBStorage(f"sqlite:///{tmp_path}/study.db")
    study = optuna.create_study(storage=storage)
    storage.url = url or storage.url  # which it pickles, so that no server is needed
    return StudyAdvisor(study, 1)


@pytest.mark.parametrize("url", ["postgresql://ann:dummy-secret@db/study", "mysql://db/study?password=dummy-secret"])
def test_a_study_with_a_password_is_not_stored(tmp_path, url):
    with pytest.warns(match="password"):
        stored = pickle.dumps(make_advisor(tmp_path, url))
    assert b"dummy-secret" not in stored
    with pytest.raises(BadInput, match="password"):
        pickle.loads(stored)


def test_a_study_without_one_is_stored(tmp_path):
    assert isinstance(pickle.loads(pickle.dumps(make_advisor(tmp_path, ""))), StudyAdvisor)
