"""Answers questions about histories from the tables of the index."""

import base64
import hashlib
import math
import re
import time
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Final

import duckdb
import msgspec
from prism.history.v1 import history_pb2 as pb

from prism_contract.errors import InvalidArgumentError
from prism_contract.limits import MIB
from prism_contract.names import GENERATED_PATHS
from prism_control.archive import filters
from prism_control.archive.database import (
    IS_DISTURBED,
    IS_REPEAT,
    LABEL_COUNTS,
    Database,
    number_list,
)
from prism_control.archive.protocol import QUERY_TIMEOUT_S, Query, Reply

#: A page ends early at this size of its episodes, so that it fits into one message.
_PAGE_BYTES: Final = 2 * MIB
#: Total size, in one reply, of the episodes for which the index cannot decide a filter.
_UNDECIDED_BYTES: Final = 32 * MIB
#: Number of undecided episodes in one reply. The caller has to check each of them.
_UNDECIDED_MAX: Final = 2000
#: Changed paths are counted in a sample of about this many episodes.
_PATH_SAMPLE: Final = 20_000
#: Keys are collected from this many episodes, to avoid a scan of the whole archive.
_KEY_SAMPLE: Final = 4096
#: Statistics list this many groups. `group_count` still counts all of them.
_GROUPS_MAX: Final = 100
#: Lengths of the intervals of a chart, in seconds. It has at most 100 of them.
_BUCKETS_S: Final = 1, 2, 5, 10, 30, 60, 120, 300, 600, 1800, 3600, 7200, 21_600, 43_200, 86_400
#: The fields of prism.history.v1.Statistics.
_STATISTICS: Final = {
    "histories": "count(*)", "scored": "count(score)", "mean_score": "avg(score)",
    "min_score": "min(score)", "max_score": "max(score)", "cluster_faults": "count_if(has_fault)",
    "mean_cpu_s": "avg(cpu_us) / 1e6",
    "hidden_recoveries": "count_if(is_restored AND NOT is_noticed AND NOT is_resumed)",
    "noticed_recoveries": "count_if(is_noticed)",
    "resumed_recoveries": "count_if(is_resumed AND NOT is_noticed)",
    "repeats": "count_if(is_repeat)", "disturbed": "count_if(is_disturbed)",
}  # fmt: skip
_AGGREGATES: Final = ", ".join(f"{sql} AS {name}" for name, sql in _STATISTICS.items())
#: Matches the names of the fields whose values come from nodes.
_FROM_STEPS: Final = re.compile(
    r"update_time|last_|commands|gaps|_bytes|cpu_s|duration_s|_fault|_recoveries|turns"
)
_Selection = pb.ListHistoriesRequest | pb.SummarizeHistoriesRequest


class Search:
    """One query. It has a method for each `protocol.Method`, which raises InvalidArgumentError."""

    def __init__(self, database: Database, query: Query) -> None:
        self._database = database
        self._query = query
        self._values = filters.Parameters()
        self._end_s = time.monotonic() + QUERY_TIMEOUT_S
        self.view = database.view(query.owner, query.parts)
        if query.method != "find":
            database.set_recent(query.recent)

    def _run(self, sql: str) -> list[Any]:
        return self._database.run(sql, self._values)

    def _count(self, table: str) -> int:
        """Count episodes. With count(*), DuckDB would read the first column of a union: the ids."""
        return int(self._run(f"SELECT count(part) FROM {table}")[0][0])

    def _archived(self, condition: str) -> str:
        """Return a query for the owner's archived episodes that are not removed or expired."""
        masks = "ANTI JOIN masks ON number = part AND get_bit(bits, position::INT) = 1"
        return f"""FROM episodes {masks if self.view.has_masks else ""}
            WHERE owner = {self._values.add(self._query.owner)}
            AND expire_ms > {self._query.now_ms} AND {condition}"""

    def _with_labels(self, labels: Mapping[str, str]) -> str:
        """Return a table of all episodes with some labels. It skips the parts of other times."""
        conditions = ["true"]
        for label in map("=".join, labels.items()):
            ((first, last),) = self._run(
                f"SELECT min(part), max(part) FROM label_counts WHERE label_hash = {_hash(label)}"
            )
            conditions.append(f"part BETWEEN {first or 0} AND {last or 0}")
            conditions.append(f"contains(label_text, {self._values.add(f' {label} ')})")
        return f"(FROM recent UNION ALL {self._archived(' AND '.join(conditions))})"

    def _selected(self, request: _Selection, *, undecided: bool = False) -> str:
        condition = filters.parse_filter(request.filter, self._values)
        if request.changed:
            matches, may_match = filters.parse_pattern(request.changed, self._values)
            if ids := self._query.matches:
                matches += f" OR id_hash IN (SELECT unnest('{[*map(_hash, ids)]}'::UBIGINT[]))"
            condition += f" AND {may_match} AND NOT {matches}" if undecided else f" AND ({matches})"
        return f"(FROM {self._with_labels(request.label_selector)} WHERE {condition})"

    def _episodes(self, rows: Sequence[Any], left_bytes: int) -> list[tuple[str, int, bytes]]:
        """Return the episodes of the first rows, which begin with a part and a position."""
        by_place = {}
        found = []
        for place in sorted(it[:2] for it in rows):
            if time.monotonic() > self._end_s:
                raise duckdb.InterruptException
            by_place[place] = self._database.episode(*place)
        for row in rows:
            if left_bytes > 0:
                found.append(by_place[row[:2]])
                left_bytes -= len(found[-1][2])
        return found

    def _warning(self, request: _Selection, field: str) -> str:
        """Return a warning if a request uses numbers that some episodes may lack."""
        fields = filters.fixed_fields_in(f"{request.filter} {field}")
        if not any(map(_FROM_STEPS.search, fields)):
            return ""
        table = self._with_labels(request.label_selector)
        ((count, why),) = self._run(
            f"SELECT count(*), min(warning) FROM {table} WHERE warning > ''"
        )
        return (
            f"the search did not see all steps of {count:,} of the histories: {why}"
            if count
            else ""
        )

    def find(self) -> Reply:
        """Return the archived episode with an id, or else the latest one with a name."""
        text = self._query.request.decode()
        last = self._database.last_found
        near = f"part BETWEEN {last - 2} AND {last + 2}"
        for column, parts in (("id", near), ("id", "true"), ("name", "true")):
            table = self._archived(f"{column}_hash = {_hash(text)} AND {parts}")
            rows = self._run(
                f"SELECT part, position, sandbox_{column} {table} ORDER BY create_ms DESC LIMIT 1"
            )
            if rows and rows[0][2] == text:
                self._database.last_found = rows[0][0]
                return Reply(found=self._episodes(rows, 1))
        return Reply()

    def page(self) -> Reply:
        """Return a page of ListHistories. Its token has the sort key of the last episode."""
        request = pb.ListHistoriesRequest.FromString(self._query.request)
        name, direction = filters.parse_order(request.order_by or "create_time desc", "order_by")
        field = filters.parse_field(name, self._values, "order_by")
        after = "true"
        key = self._sort_key(field, field.sql)
        if request.page_token:
            value, id_hash = _parse_token(request.page_token, field)
            after = f"value IS NULL AND id_hash > {id_hash}"
            if value is not None:
                last = self._sort_key(field, self._values.add(value))
                operator = "<" if direction == "DESC" else ">"
                after = f"""{key} {operator} {last} OR value IS NULL
                    OR ({key} = {last} AND id_hash > {id_hash})"""
        table = self._selected(request)
        rows = self._run(f"""SELECT part, position, {field.sql} AS value, id_hash FROM {table}
            WHERE {after} ORDER BY {key} {direction} NULLS LAST, id_hash
            LIMIT {request.page_size + 1}""")
        reply = Reply(found=self._episodes(rows[: request.page_size], _PAGE_BYTES), total=len(rows))
        if len(reply.found) < len(rows):
            token = msgspec.msgpack.encode(rows[len(reply.found) - 1][2:])
            reply.next_page_token = base64.urlsafe_b64encode(token).decode().rstrip("=")
        if request.page_token or reply.next_page_token:
            reply.total = self._count(table)
        reply.warning = self._warning(request, name)
        return reply

    def _sort_key(self, field: filters.Field, sql: str) -> str:
        return filters.mixed_sort_key(sql, self._values) if field.kind == "mixed" else sql

    def undecided(self) -> Reply:
        """Return episodes for which only their steps tell whether they have changed a path."""
        request = pb.ListHistoriesRequest.FromString(self._query.request)
        rows = self._run(f"""SELECT part, position, count(*) OVER ()
            FROM {self._selected(request, undecided=True)}
            ORDER BY lacks_paths, create_ms DESC, id_hash LIMIT {_UNDECIDED_MAX}""")
        return Reply(found=self._episodes(rows, _UNDECIDED_BYTES), total=rows[0][2] if rows else 0)

    def summarize(self) -> Reply:
        """Return the response of SummarizeHistories."""
        request = pb.SummarizeHistoriesRequest.FromString(self._query.request)
        name, direction = filters.parse_order(
            request.group_order_by or "mean_score", "group_order_by"
        )
        if name != "name" and name not in _STATISTICS:
            text = f"group_order_by: use name, {', '.join(_STATISTICS)}"
            raise InvalidArgumentError(text, field="group_order_by")
        table = self._selected(request)
        response = self._choose_keys(request, table)
        group = "NULL"
        if response.group_by:
            group = filters.parse_field(response.group_by, self._values, "group_by").sql
        score = f"scores[{self._values.add(response.score)}]"
        columns = f"{score} AS score, cluster_fault != '' AS has_fault, cpu_us"
        columns += ", recoveries > 0 AS is_restored, noticed_recoveries > 0 AS is_noticed"
        columns += f", resumed_recoveries > 0 AS is_resumed, {IS_REPEAT} AS is_repeat"
        columns += f", {IS_DISTURBED} AS is_disturbed"
        response.bucket_s = bucket_s = self._choose_bucket_s(table)
        keys = f"create_ms // {1000 * bucket_s} AS bucket, {group}::TEXT AS name"
        order = filters.mixed_sort_key(name, self._values) if name == "name" else name
        self._add_statistics(
            response, f"(SELECT {columns}, {keys} FROM {table})", f"{order} {direction}"
        )
        self._add_paths(response, columns, table)
        warning = self._warning(request, response.group_by)
        return Reply(response=response.SerializeToString(), warning=warning)

    def _choose_keys(
        self, request: pb.SummarizeHistoriesRequest, table: str
    ) -> pb.SummarizeHistoriesResponse:
        """Find the keys in some episodes. Those without scores may lack their metadata too."""
        maps = ("scores", "metadata", "labels")
        keys = list[str]()
        names = " || ".join(f"['{it}.' || key FOR key IN map_keys({it})]" for it in maps)
        for condition in ("cardinality(scores) > 0", "true"):
            sample = f"SELECT {names} AS keys FROM {table} WHERE {condition} LIMIT {_KEY_SAMPLE}"
            sql = f"SELECT DISTINCT unnest(keys) FROM ({sample}) ORDER BY 1"
            keys = keys or [key for (key,) in self._run(sql)]
        scores = [it.removeprefix("scores.") for it in keys if it.startswith("scores.")]
        tasks = [it for it in ("metadata.task", "labels.task") if it in keys]
        return pb.SummarizeHistoriesResponse(
            score=request.score or ("reward" if "reward" in scores else next(iter(scores), "")),
            group_by=request.group_by or next(iter(tasks), ""),
            score_keys=scores[:100],
            group_keys=[it for it in keys if not it.startswith("scores.")][:200],
        )

    def _choose_bucket_s(self, table: str) -> int:
        ((span_ms,),) = self._run(f"SELECT max(create_ms) - min(create_ms) FROM {table}")
        least_s = (span_ms or 0) / 1000 / 99
        return next(
            (it for it in _BUCKETS_S if it >= least_s), math.ceil(least_s / 86_400) * 86_400
        )

    def _add_statistics(
        self, response: pb.SummarizeHistoriesResponse, table: str, order: str
    ) -> None:
        """Compute the total, the buckets and the groups in one scan."""
        rows = self._run(f"""SELECT bucket, name, {_AGGREGATES},
            count(name) OVER () FROM {table}
            GROUP BY GROUPING SETS (bucket, name, ()) HAVING grouping(name) OR name NOT NULL
            ORDER BY name NOT NULL, bucket, {order} NULLS LAST, name LIMIT {101 + _GROUPS_MAX}""")
        for bucket, name, *numbers, count in rows:
            if bucket is not None:
                start = response.buckets.add(statistics=_statistics(numbers)).start_time
                start.FromSeconds(bucket * int(response.bucket_s))
            elif name is None:
                response.total.CopyFrom(_statistics(numbers))
            elif len(response.groups) < _GROUPS_MAX:
                response.groups.add(name=name, statistics=_statistics(numbers))
                response.group_count = count

    def _add_paths(self, response: pb.SummarizeHistoriesResponse, columns: str, table: str) -> None:
        sample = f"{table} WHERE expire_ms NOT NULL"
        if response.total.histories > _PATH_SAMPLE:
            sample += f" AND id_hash < {2**64 * _PATH_SAMPLE // response.total.histories}::UBIGINT"
            response.path_sample_size = self._count(sample)
        paths = self._run(f"""SELECT path, {_AGGREGATES}
            FROM (SELECT unnest(paths) AS path, {columns} FROM {sample})
            GROUP BY path HAVING NOT regexp_matches(path, {self._values.add(GENERATED_PATHS)})
            ORDER BY histories DESC, path LIMIT 50""")
        for path, *numbers in paths:
            response.paths.add(path=path, statistics=_statistics(numbers))

    def count(self) -> Reply:
        """Return the response of CountHistories. An unchanged part has its counts already."""
        labels = pb.CountHistoriesRequest.FromString(self._query.request).label_selector
        parts = {} if labels else self.view.parts
        now_ms = self._query.now_ms
        whole = {
            at: it for at, it in parts.items() if not it.removed and it.next_expire_ms > now_ms
        }
        others = number_list([-1, *self.view.parts.keys() - whole.keys()])
        table = f"{self._with_labels(labels)} WHERE part IN {others}"
        rows = self._run(f"""WITH changed AS MATERIALIZED ({LABEL_COUNTS.format(table)}),
            counts AS NOT MATERIALIZED (
                FROM changed UNION ALL FROM label_counts WHERE part IN {number_list(whole)}),
            latest AS (SELECT key, label_hash, max(last_ms) AS at_ms,
                row_number() OVER (PARTITION BY key ORDER BY at_ms DESC) AS place
                FROM counts WHERE rank <= 100 GROUP BY 1, 2 QUALIFY place <= 100
                ORDER BY place, at_ms DESC LIMIT 1000)
            SELECT key, value, sum(histories), sum(faults), sum(rewards) / sum(scored),
                max(last_ms), sum(trials), sum(disturbed)
            FROM counts SEMI JOIN latest USING (label_hash) GROUP BY 1, 2 ORDER BY 6 DESC, 1, 2""")
        total = self._count(table) + sum(it.count for it in whole.values())
        response = pb.CountHistoriesResponse(total_size=total)
        for key, value, histories, faults, reward, last_ms, trials, disturbed in rows:
            response.labels.add(
                key=key,
                value=value,
                histories=histories,
                cluster_faults=faults,
                mean_reward=reward,
                trials=trials,
                disturbed_trials=disturbed,
            ).update_time.FromMilliseconds(last_ms)
        return Reply(response=response.SerializeToString())


def _statistics(numbers: Sequence[Any]) -> pb.Statistics:
    return pb.Statistics(**dict(zip(_STATISTICS, numbers, strict=True)))


def _hash(text: str) -> int:
    """Return the result of DuckDB's md5_number_lower."""
    return int.from_bytes(hashlib.md5(text.encode(), usedforsecurity=False).digest()[8:], "little")


def _parse_token(token: str, field: filters.Field) -> tuple[object, int]:
    key: Any = str | None if field.kind in ("text", "mixed") else int | float | None
    try:
        data = base64.urlsafe_b64decode(token + "==")
        return msgspec.msgpack.decode(data, type=tuple[key, Annotated[int, msgspec.Meta(ge=0)]])
    except (ValueError, msgspec.DecodeError):
        text = "page_token: it is not a token from a previous response with this order"
        raise InvalidArgumentError(text, field="page_token") from None
