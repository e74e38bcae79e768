// The histories of sandboxes: the list of runs, and the page of a run or of another selection of episodes.
import { useRef, useState } from "preact/hooks";
import { get, link } from "../api";
import { count } from "../format";
import { type HistoryPage, readHistories } from "../history/data";
import { Export } from "../history/export";
import { isTrialFilter } from "../history/facts";
import { Search } from "../history/search";
import { Timeline } from "../history/timeline";
import { Episodes } from "../run/episodes";
import { Runs } from "../run/runs";
import { Paths, type Summary, Tasks, Totals, Trends } from "../run/summary";
import { changeView, Choice, Filters, readView, selectionOf, type View, viewLink } from "../run/view";
import { type Route, useData } from "../state";
import { Empty, Heading, Loading, Problem, Warning } from "../ui";

export function HistoriesPage({ route }: { route: Route }) {
  if (route.path[1]) return <Timeline key={route.path[1]} route={route} />;
  const view = readView(route);
  return view.label || view.filter || view.changed || view.search ? <Run view={view} /> : <Overview view={view} />;
}

/** Queries the episodes of a view. The previous answer stays until the next one arrives, so the page keeps its layout and focus. */
function useQuery<T>(path: string, view: View, query: Record<string, string>) {
  const { data, error, reload } = useData(
    (signal) => get<T>(path, { ...selectionOf(view), ...query }, signal),
    JSON.stringify([view.label, view.filter, view.changed, view.all, query]),
  );
  const isLoading = !data && !error;
  const kept = useRef(data);
  if (!isLoading) kept.current = data;
  return { data: kept.current, error, reload, isLoading };
}

const useEpisodes = (view: View) => useQuery<HistoryPage>("/v1/histories", view, { orderBy: view.order, pageToken: view.page });

function Overview({ view }: { view: View }) {
  const { data, error, reload, isLoading } = useEpisodes(view);
  if (data && !data.totalSize && !data.warning) {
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
      <Heading title="Histories" />
      <Filters view={view} reload={reload} />
      {error ? <Problem error={error} retry={reload} /> : <Runs view={view} />}
      {data && (
        <section aria-busy={isLoading}>
          <h2>Episodes</h2>
          <Warning title="Episodes may be missing" reason={data.warning} />
          <Episodes view={view} page={data} score="reward" task="metadata.task" />
        </section>
      )}
    </>
  );
}

/** Makes two requests, however large the run is. */
function Run({ view }: { view: View }) {
  const list = useEpisodes(view);
  const statistics = useQuery<Summary>("/v1/histories:summarize", view, { score: view.score, groupBy: view.group, groupOrderBy: view.groupOrder });
  const summary = statistics.data;
  const error = list.error ?? statistics.error;
  const isEmpty = list.data && !list.data.totalSize;
  const warnings = [...new Set([list.data?.warning, summary?.warning])].filter(Boolean);
  const [reloadCount, setReloadCount] = useState(0);
  const reload = () => {
    list.reload();
    statistics.reload();
    setReloadCount(reloadCount + 1); // searches the steps again
  };
  return (
    <div class="run">
      <p class="crumbs"><a href={link("histories")}>Histories</a></p>
      <Heading title={view.label || (isTrialFilter(view.filter) ? "The attempts of a trial" : "All runs")}>
        {summary?.scoreKeys?.some((each) => each !== summary.score) && (
          <Choice label="Score" value={view.score || summary.score} options={summary.scoreKeys} onChange={(score) => changeView(view, { score })} />
        )}
        <button type="button" onClick={reload}>Refresh</button>
        <Export name={view.label.replace(/[^\w.]+/g, "-") || "histories"} histories={async (signal) => readHistories(selectionOf(view), signal)} />
      </Heading>
      <Filters view={view} reload={reload} />
      {error && <Problem error={error} retry={reload} />}
      {warnings.map((each) => <Warning key={each} title="The results may be incomplete" reason={each} />)}
      {(view.all || isEmpty || summary?.groupKeys?.includes("metadata.attempt")) && (
        <label class="check">
          <input type="checkbox" checked={Boolean(view.all)} onChange={() => changeView(view, { all: view.all ? "" : "1" })} />
          Include earlier attempts, services and verifiers
        </label>
      )}
      <div class="results" aria-busy={list.isLoading || statistics.isLoading}>
        {isEmpty ? <Empty title="No episode was found" /> : (
          <>
            {!summary && !error && <div class="placeholder"><Loading /></div>}
            {summary && <><Totals view={view} summary={summary} /><Trends view={view} summary={summary} /></>}
            {list.data && <Tabs view={view} page={list.data} summary={summary} reloadCount={reloadCount} />}
          </>
        )}
      </div>
    </div>
  );
}

function Tabs({ view, page, summary, reloadCount }: { view: View; page: HistoryPage; summary?: Summary; reloadCount: number }) {
  const tab = (name: string, title: string, size?: number) => (
    <a href={viewLink(view, { tab: name, page: view.page })} aria-current={view.tab === name ? "page" : undefined}>
      {title}{!!size && <small> {count(size)}</small>}
    </a>
  );
  return (
    <>
      <nav class="tabs" aria-label="Views of the run">
        {view.search ? tab("", "Steps") : tab("", "Episodes", page.totalSize)}
        {tab("tasks", "Tasks", summary?.groupCount)}
        {tab("paths", "Changed paths")}
      </nav>
      {view.tab === "tasks" && summary && <Tasks view={view} summary={summary} />}
      {view.tab === "paths" && summary && <Paths view={view} summary={summary} />}
      {!view.tab && (view.search
        ? <Steps key={reloadCount} view={view} />
        : <Episodes view={view} page={page} score={summary ? summary.score ?? "" : "reward"} task={summary?.groupBy ?? "metadata.task"} />)}
    </>
  );
}

function Steps({ view }: { view: View }) {
  const [attempts, setAttempts] = useState(0);
  const { label, filter, changed, order, search, paths, all } = view;
  return (
    <>
      <label class="check">
        <input type="checkbox" checked={Boolean(paths)} onChange={() => changeView(view, { paths: paths ? "" : "1" })} />
        Only in changed paths
      </label>
      <Search
        key={JSON.stringify([label, filter, changed, order, search, paths, all, attempts])} search={search} onlyPaths={Boolean(paths)}
        histories={async (signal) => readHistories({ ...selectionOf(view), orderBy: order }, signal)} onRetry={() => setAttempts(attempts + 1)}
      />
    </>
  );
}
