"""What `prismctl` shows of projects."""

import pytest
from prism.access.v1 import access_pb2
from prism.project.v1 import project_pb2
from prism.project.v1 import project_pb2 as pb

from prism_cli.access.tokens import is_in_project
from prism_cli.project import usage
from prism_cli.project.views import describe_quota
from prism_cli.settings import Format
from prism_cli.terminal.output import write_list


@pytest.mark.parametrize(
    ("project", "names"),
    [("", ["root", "a", "b"]), ("web", ["a"]), ("default", ["b"]), ("other", [])],
)
def test_tokens_are_listed_by_project(project: str, names: list[str]) -> None:
    tokens = [
        access_pb2.Token(name="root", role=access_pb2.ROLE_OPERATOR),
        access_pb2.Token(name="a", role=access_pb2.ROLE_ADMIN, project="web"),
        access_pb2.Token(name="b", role=access_pb2.ROLE_USER),
    ]
    assert [token.name for token in tokens if is_in_project(project, token)] == names


def test_quota_has_the_units_of_other_texts() -> None:
    project = project_pb2.Project(
        usage=project_pb2.ProjectUsage(
            sandboxes=2, cpu_millicores=700, memory_bytes=256 << 20, devices=3
        ),
        quota=project_pb2.Quota(sandboxes=2, cpu_millicores=2000, memory_bytes=1 << 30, devices=8),
    )
    assert describe_quota(project) == (
        "sandboxes 2 of 2, CPU 700m of 2, memory 256Mi of 1Gi, devices 3 of 8"
    )


DAYS = [
    pb.DayUsage(day=day, project=project, starts=2, cpu_seconds=1800.001, memory_byte_seconds=big)
    for day, project, big in (
        ("2026-01-01", "b", 1 << 62),
        ("2026-01-01", "a", 3600 << 30),
        ("2026-01-02", "b", 1 << 62),
        ("2026-01-03", "b", 1 << 62),
    )
]


def test_sums_of_projects_are_exact(capsys: pytest.CaptureFixture[str]) -> None:
    rows = usage.add_up(DAYS, daily=False)
    assert [(row["project"], row["starts"], row["cpu_seconds"]) for row in rows] == [
        ("a", 2, 1800.001),
        ("b", 6, 5400.003),
    ]
    assert rows[1]["memory_byte_seconds"] == 3 << 62  # more than 64 bits
    write_list(Format.TABLE, rows, usage.USAGE_COLUMNS, str)
    table = capsys.readouterr().out.splitlines()
    assert table[1].split() == ["a", "2", "0.00", "0.50", "1.00", "0.00"]


def test_csv_has_a_row_for_each_day(capsys: pytest.CaptureFixture[str]) -> None:
    usage.write_csv(usage.add_up(DAYS, daily=True), daily=True)
    lines = capsys.readouterr().out.splitlines()
    assert lines[0].startswith("day,project,starts,run_seconds,cpu_seconds,memory_byte_seconds,")
    assert [line.split(",")[:3] for line in lines[1:]] == [
        ["2026-01-01", "a", "2"],
        ["2026-01-01", "b", "2"],
        ["2026-01-02", "b", "2"],
        ["2026-01-03", "b", "2"],
    ]
