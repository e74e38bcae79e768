"""The resources that a spec needs."""

from prism_control.state.specs import Spec, needed_resources


def test_the_resources_of_a_spec_are_not_computed_for_each_question() -> None:
    spec = Spec("host", 1000, 1, 1, 0)
    assert needed_resources(spec) is needed_resources(spec)
