"""Copies the rewards in the output of verifiers to the histories of their sandboxes.

    python -m prism_client.integrations.verifiers outputs/*/traces.jsonl

verifiers shows rewards only to the `Env` of a run, and one of ours would replace that of the tasks.
"""

import argparse
import asyncio
import json
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from prism_client.aio.composing.start import run_all
from prism_client.integrations.scores import record_scores
from prism_contract.text_files import TextFileError, decode_text

#: Enough calls to hide the latency of the cluster.
_CALLS_IN_FLIGHT: Final = 16
_Annotation = tuple[str, dict[str, float | None], dict[str, object]]


def _read(files: list[Path]) -> Iterator[_Annotation]:
    for file in files:
        for episode in _episodes(file):
            yield from _annotations(episode["traces"], file.resolve().parent.name)


def _episodes(file: Path) -> Iterator[Any]:
    with file.open("rb") as lines:
        for number, line in enumerate(lines, 1):
            try:
                if text := decode_text(line, str(file), line=number).strip():
                    yield json.loads(text)
            except (TextFileError, json.JSONDecodeError) as error:
                if not line.endswith(b"\n"):
                    return  # during a run, the last line may be incomplete
                if isinstance(error, TextFileError):
                    raise
                raise TextFileError(f"{file}: line {number}: is not JSON: {error.msg}") from None


def _annotations(traces: list[dict[str, Any]], run: str) -> Iterator[_Annotation]:
    seen = set()
    for trace in traces:
        runtime = trace["agent"].get("runtime") or {}
        # A judge can work in the sandbox of the agent before it.
        if runtime.get("type") != "e2b" or not runtime.get("id") or runtime["id"] in seen:
            continue
        seen.add(runtime["id"])
        rewards = {name: it for name, it in trace["rewards"].items() if it is not None}
        scores = trace["metrics"] | {name: it["score"] for name, it in rewards.items()}
        total = sum(it["score"] * it["weight"] for it in rewards.values())
        scores["reward"] = total if rewards else None
        data = trace["task"]["data"]
        task = data.get("name") or data.get("id") or f"{trace['task']['type']}/{data.get('idx')}"
        yield runtime["id"], scores, {"task": task, "run": run}


async def _copy(annotations: Iterator[_Annotation]) -> Counter[bool]:
    results = Counter[bool]()

    async def work() -> None:
        for annotation in annotations:
            is_saved = await record_scores(*annotation)
            results[is_saved] += 1

    await run_all(work() for _ in range(_CALLS_IN_FLIGHT))
    return results


def main() -> int:
    """Run the program, and return its exit status."""
    parser = argparse.ArgumentParser(description="Copy the rewards of verifiers to histories.")
    parser.add_argument("files", nargs="+", type=Path, metavar="traces.jsonl")
    files = parser.parse_args().files
    if missing := [file for file in files if not file.is_file()]:
        parser.error(f"{missing[0]} is not a file")
    try:
        annotations = list(_read(files))
    except TextFileError as error:
        parser.error(error.message)
    results = asyncio.run(_copy(iter(annotations)))
    sys.stdout.write(f"annotated {results[True]} of {results.total()} histories\n")
    return 1 if results[False] else 0


if __name__ == "__main__":
    sys.exit(main())
