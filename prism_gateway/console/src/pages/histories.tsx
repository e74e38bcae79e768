// The histories of sandboxes: runs by label, and the sandboxes of a run.
import { useState } from "preact/hooks";
import { get, link } from "../api";
import { ago, bytes, count, dateTime, plural } from "../format";
import { hasFailed, type History, readHistories, type Selection } from "../history/data";
import { Export } from "../history/export";
import { describeLag } from "../history/protection";
import { Search } from "../history/search";
import { Timeline } from "../history/timeline";
import { isSelector, labelQuery, userLabels } from "../labels";
import { type Route, replaceRoute, useData } from "../state";
import { Empty, Heading, Loading, Problem, TextFilter } from "../ui";

const PAGE_SIZE = 50;
/** Number of runs that are shown until the user expands the list. */
const RUNS_SHOWN = 8;

interface LabelCount {
  key: string;
  value?: string;
  histories?: number;
  failed?: number;
  updateTime?: string;
}

export function HistoriesPage({ route }: { route: Route }) {
  return route.path[1] ? <Timeline key={route.path[1]} route={route} /> : <Overview route={route} />;
}

function Overview({ route }: { route: Route }) {
  const [label, search, failed, paths] = ["label", "search", "failed", "paths"].map((name) => route.query.get(name) ?? "");
  const [attempts, setAttempts] = useState(0);
  const apply = (change: Record<string, string>) => {
    const pairs = Object.entries({ label, search, failed, paths, ...change }).filter(([, value]) => value);
    replaceRoute(link("histories", Object.fromEntries(pairs)));
  };
  const { data, error, reload } = useData(
    async (signal) => get<{ labels?: LabelCount[]; totalSize?: number }>("/v1/histories:count", labelQuery(label), signal),
    label,
  );
  const selection = { label, onlyFailed: Boolean(failed) };
  const key = JSON.stringify(selection);
  // All selected histories have the labels of the selector, so the count of such a label covers all failures.
  const whole = label ? data?.labels?.find((each) => each.histories === data.totalSize) : undefined;
  const total = data?.totalSize ?? 0;
  if (data && !total && !label) {
    return (
      <>
        <Heading title="Histories" />
        <Empty title="There are no histories yet" line="prismctl create web --history 7d --label run=1">
          <p>A history keeps each command of a sandbox, with its output and its files, even after the sandbox is deleted.</p>
        </Empty>
      </>
    );
  }
  return (
    <>
      {label && <p class="crumbs"><a href={link("histories")}>Histories</a></p>}
      <Heading title={label || "Histories"}>
        <Export key={key} name={label.replace(/[^\w.]+/g, "-") || "histories"} histories={(signal) => readHistories(selection, signal)} />
      </Heading>
      {whole && <p class="summary quiet">{plural(total, "sandbox")} · the last command failed in {count(whole.failed)}</p>}
      <search class="filters">
        <TextFilter
          label="Search the steps" example="a path, a command or output" isLong value={search}
          onChange={(text) => apply({ search: text })}
        />
        <TextFilter label="Label" example="run=7" value={label} onChange={(text) => isSelector(text) && apply({ label: text })} />
        <label class="check">
          <input type="checkbox" checked={Boolean(failed)} onChange={() => apply({ failed: failed ? "" : "1" })} />
          Last command failed
        </label>
        {search && (
          <label class="check">
            <input type="checkbox" checked={Boolean(paths)} onChange={() => apply({ paths: paths ? "" : "1" })} />
            Only in changed paths
          </label>
        )}
      </search>
      {error ? <Problem error={error} retry={reload} /> : search ? (
        <Search
          key={JSON.stringify([key, search, paths, attempts])} selection={selection} search={search} onlyPaths={Boolean(paths)}
          total={failed && whole ? whole.failed : total} onRetry={() => setAttempts(attempts + 1)}
        />
      ) : !label && !data ? <Loading /> : (
        <>
          {!label && <Runs counts={data?.labels ?? []} />}
          {!label && <h2>Sandboxes</h2>}
          <Sandboxes key={key} selection={selection} />
        </>
      )}
    </>
  );
}

function Runs({ counts }: { counts: LabelCount[] }) {
  const [chosen, choose] = useState("");
  const [isComplete, setComplete] = useState(false);
  const of = (key: string) => counts.filter((each) => each.key === key);
  // Prefer the label "run", and then labels with few values, which most likely identify runs.
  const keys = userLabels(Object.fromEntries(counts.map(({ key }) => [key, ""]))).map(([key]) => key)
    .sort((a, b) => Number(b === "run") - Number(a === "run") || of(a).length - of(b).length);
  if (!keys.length) return null;
  const key = keys.includes(chosen) ? chosen : keys[0];
  const runs = of(key);
  return (
    <section aria-label="Runs">
      <div class="runs">
        <h2>Runs</h2>
        <label>
          by the label
          <select value={key} onChange={(event) => choose(event.currentTarget.value)}>
            {keys.map((each) => <option key={each} value={each}>{each}</option>)}
          </select>
        </label>
      </div>
      <table class="list">
        <thead><tr><th>Label</th><th>Sandboxes</th><th>Last command failed</th><th class="wide">Last step</th></tr></thead>
        <tbody>
          {runs.slice(0, isComplete ? undefined : RUNS_SHOWN).map((each) => {
            const label = `${key}=${each.value ?? ""}`;
            return (
              <tr key={label}>
                <td><a href={link("histories", { label })}>{label}</a></td>
                <td>{count(each.histories)}</td>
                <td>{each.failed ? <a class="state bad" href={link("histories", { label, failed: "1" })}>{plural(each.failed, "sandbox")}</a> : "–"}</td>
                <td class="time wide" title={dateTime(each.updateTime)}>{ago(each.updateTime)}</td>
              </tr>
            );
          })}
        </tbody>
      </table>
      {!isComplete && runs.length > RUNS_SHOWN && (
        <p class="pager"><button type="button" class="plain" onClick={() => setComplete(true)}>Show the latest {count(runs.length)}</button></p>
      )}
    </section>
  );
}

function Sandboxes({ selection }: { selection: Selection }) {
  const [page, setPage] = useState(0);
  // The API cannot filter by failure, so its page tokens do not match the pages of this list.
  const { data, error, reload } = useData(async (signal) => {
    const rows: History[] = [];
    const needed = (page + 1) * PAGE_SIZE + 1;
    for await (const each of readHistories(selection, signal, needed)) if (rows.push(each) === needed) break;
    return { rows: rows.slice(page * PAGE_SIZE, needed - 1), hasMore: rows.length === needed };
  }, String(page));
  const goToPage = (next: number) => {
    setPage(next);
    scrollTo(0, 0);
  };
  return (
    <>
      {error && <Problem error={error} retry={reload} />}
      {!data && !error && <Loading />}
      {data && !data.rows.length && <Empty title="No history matches" />}
      {data && data.rows.length > 0 && (
        <table class="list">
          <thead>
            <tr>
              <th>Name</th><th>Last command</th><th>Commands</th><th class="wide">Failed</th><th class="wide">Data</th>
              <th class="wide">Created</th>
            </tr>
          </thead>
          <tbody>{data.rows.map((each) => <Row key={each.sandboxId} history={each} />)}</tbody>
        </table>
      )}
      {data && (page > 0 || data.hasMore) && (
        <nav class="pager" aria-label="Pages of the list">
          <button type="button" disabled={!page} onClick={() => goToPage(page - 1)}>Newer</button>
          <span class="quiet">Page {count(page + 1)}</span>
          <button type="button" disabled={!data.hasMore} onClick={() => goToPage(page + 1)}>Older</button>
        </nav>
      )}
    </>
  );
}

function Row({ history }: { history: History }) {
  const { lastExitCode, protectionLag, warning } = history;
  return (
    <tr>
      <td>
        <a href={link(`histories/${history.sandboxId}`)}>{history.sandboxName}</a>
        <span class="labels">
          {!history.expireTime && <span class="label live">not deleted</span>}
          {!!history.gaps && <span class="label warn">{plural(history.gaps, "gap")}</span>}
          {warning
            ? <span class="label warn" title={warning}>steps may be missing</span>
            : protectionLag?.reason && <span class="label warn" title={describeLag(protectionLag)}>protection lags</span>}
          {userLabels(history.labels).slice(0, 3).map((pair) => <span class="label" key={pair[0]}>{pair.join("=")}</span>)}
        </span>
      </td>
      <td>
        {history.commands
          ? <span class={`state ${hasFailed(history) ? "bad" : "good"}`}>{lastExitCode === undefined ? "No status" : `Exit ${lastExitCode}`}</span>
          : "–"}
      </td>
      <td>{count(history.commands)}</td>
      <td class="wide">{history.failedCommands ? count(history.failedCommands) : "–"}</td>
      <td class="wide time">{bytes(history.dataBytes)}</td>
      <td class="wide time" title={dateTime(history.createTime)}>{ago(history.createTime)}</td>
    </tr>
  );
}
