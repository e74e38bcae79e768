"""`make check` runs the tests that a change needs."""

from tests.affected import ALWAYS, affected_tests


def test_a_changed_module_needs_the_tests_of_its_folder_and_those_that_import_it() -> None:
    tests = affected_tests({"prism_agent/sandboxes/resize.py"})
    assert "tests/unit/agent/sandboxes" in tests
    assert not any(each.startswith("tests/unit/agent/sandboxes/") for each in tests)
    assert "tests/unit/control/raft" in affected_tests({"prism_control/raft/log.py"})
    importers = affected_tests({"prism_agent/storage/journal.py"})
    assert "tests/unit/agent/sandboxes/test_manager.py" in importers


def test_a_changed_test_needs_only_itself() -> None:
    assert affected_tests({"tests/unit/common/test_names.py", "README.md"}) == sorted(
        [*ALWAYS, "tests/unit/common/test_names.py"]
    )
