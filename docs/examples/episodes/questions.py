"""Five questions about the export in run-7/. Needs `pip install duckdb pandas pyarrow`."""

import duckdb
import pandas as pd

for table in ("episodes", "steps", "changes"):
    duckdb.read_parquet(f"run-7/{table}/*.parquet").create_view(table)


def ask(query: str) -> None:
    print(duckdb.sql(query).df().to_string(index=False))


# 1
ask("""
    SELECT task, count(*) AS attempts, avg(reward) AS reward
    FROM episodes WHERE reward IS NOT NULL AND cluster_fault = ''
    GROUP BY task HAVING min(reward) = max(reward) ORDER BY task
""")

# 2
ask("""
    SELECT DISTINCT task, command, snapshot
    FROM episodes JOIN steps USING (sandbox_id) JOIN changes USING (sandbox_id, step)
    WHERE reward = 1 AND path LIKE '/repo/tests/%'
""")

# 3
ask("""
    SELECT regexp_extract(output, '([^ ]+): (command )?not found', 1) AS program,
           count(DISTINCT sandbox_id) AS episodes
    FROM steps WHERE exit_code = 127 GROUP BY program ORDER BY episodes DESC
""")

# 4
episodes = pd.read_parquet("run-7/episodes")
needs = episodes.groupby("task")[["cpu_s", "peak_memory_bytes"]].quantile(0.95)
needs["memory_mib"] = needs.pop("peak_memory_bytes") / 2**20
print(needs.round(2))

# 5
changes = pd.read_parquet("run-7/changes", filters=[("path", "==", "/repo/main.py")])
failed = episodes[episodes.reward < 1]
has_edited = failed.sandbox_id.isin(changes.sandbox_id).rename("has_edited")
print(pd.crosstab(failed.task, has_edited))
