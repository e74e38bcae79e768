// Searches the steps of many sandboxes. The API searches one history at a time.
import { useEffect, useMemo, useRef, useState } from "preact/hooks";
import { type ApiError, link } from "../api";
import { count, plural } from "../format";
import { toApiError } from "../state";
import { Empty, Problem, Warning } from "../ui";
import { type History, type ReadHistories, readSteps, type Step, visitAll } from "./data";
import { Outcome } from "./facts";
import { FullRow, StepRow, StepTable } from "./step";

/** The search stops when this many sandboxes match. */
const SANDBOXES_MAX = 200;
/** Maximum number of rows per sandbox. The sandbox's timeline shows all matches. */
const ROWS_MAX = 10;
const PROGRESS_MS = 200;

interface Match {
  history: History;
  steps: Step[];
  hasMore: boolean;
}

interface Progress {
  matches: Match[];
  searched: number;
  /** Number of the selected histories, and why some may be missing. */
  total?: number;
  warning?: string;
  /** Number of histories that could not be read completely. `reason` is the first error. */
  unread: number;
  reason?: string;
  error?: ApiError;
  end?: "complete" | "stopped" | "full";
}

interface SearchProps {
  histories: ReadHistories;
  search: string;
  onlyPaths: boolean;
}

async function searchOne(history: History, { search, onlyPaths }: SearchProps, signal: AbortSignal) {
  const steps: Step[] = [];
  let warning: string | undefined;
  const query = { search, brief: true, ...(!onlyPaths && { pageSize: ROWS_MAX + 1 }) };
  for await (const page of readSteps(history.sandboxId, query, signal)) {
    steps.push(...(page.steps ?? []).filter((it) => !onlyPaths || it.changedPaths?.some((path) => path.includes(search))));
    warning ||= page.warning;
    if (steps.length > ROWS_MAX) break;
  }
  return { history, steps: steps.slice(0, ROWS_MAX), hasMore: steps.length > ROWS_MAX, warning };
}

/** Searches once. Unlike `useData`, it does not run again when the tab becomes visible. */
function useSearch(props: SearchProps): [Progress, stop: () => void] {
  const [progress, setProgress] = useState<Progress>({ matches: [], searched: 0, unread: 0 });
  const stop = useRef(() => {});
  useEffect(() => {
    const controller = new AbortController();
    const { signal } = controller;
    const found: Progress = { matches: [], searched: 0, unread: 0 };
    const show = () => setProgress({ ...found, matches: [...found.matches] });
    const timer = setInterval(show, PROGRESS_MS);
    const end = (why: Progress["end"], error?: ApiError) => {
      if (signal.aborted) return;
      controller.abort();
      clearInterval(timer);
      Object.assign(found, { end: why, error });
      show();
    };
    const recordUnread = (history: History, why: string) => {
      found.unread += 1;
      found.reason ??= `${history.sandboxName}: ${why}`;
    };
    const visit = async (history: History) => {
      try {
        const match = await searchOne(history, props, signal);
        if (match.warning) recordUnread(history, match.warning);
        if (match.steps.length) found.matches.push(match);
      } catch (error) {
        if (signal.aborted || ["UNREACHABLE", "UNAVAILABLE"].includes(toApiError(error).reason)) throw error;
        recordUnread(history, toApiError(error).message);
      }
      found.searched += 1;
      if (found.matches.length >= SANDBOXES_MAX) end("full");
    };
    props.histories(signal).then(async ({ histories = [], totalSize, nextPageToken, warning }) => {
      Object.assign(found, { total: totalSize, warning });
      await visitAll(histories, visit);
      end(nextPageToken ? "full" : "complete");
    }).catch((error) => end("stopped", toApiError(error)));
    stop.current = () => end("stopped");
    return stop.current;
  }, []);
  return [progress, () => stop.current()];
}

/** Runs one search and shows its results. The caller must pass a new `key` for each search. */
export function Search(props: SearchProps & { onRetry: () => void }) {
  const [{ matches, searched, total, warning, unread, reason, error, end }, stop] = useSearch(props);
  return (
    <>
      <div class="progress">
        {!end && <progress aria-label="Search" value={searched} max={total || 1} />}
        <span class="quiet" role="status">
          Searched {count(searched)}{end !== "complete" && ` of ${count(total)}`}, found in {plural(matches.length, "episode")}.
          {end === "stopped" && " The search has stopped."}
        </span>
        {!end && <button type="button" class="plain" onClick={stop}>Stop</button>}
      </div>
      {end === "full" && <Warning title="The search is incomplete" reason="it has reached its limit. Add a filter or a changed path." />}
      <Warning title="The search may have missed episodes" reason={warning} />
      {error && <Problem error={new Error(error.message)} retry={props.onRetry} />}
      {unread > 0 && (
        <Problem error={new Error(`Steps of ${plural(unread, "episode")} could not be searched completely. ${reason}`)} retry={props.onRetry} />
      )}
      {end === "complete" && !matches.length && !unread && !warning && <Empty title="No step matches" />}
      {matches.length > 0 && (
        <StepTable>{matches.map((each) => <Found key={each.history.sandboxId} match={each} search={props.search} />)}</StepTable>
      )}
    </>
  );
}

function Found({ match, search }: { match: Match; search: string }) {
  const { history, steps, hasMore } = match;
  const path = `histories/${history.sandboxId}`;
  // Memoized, so that progress updates do not render these rows again.
  return useMemo(() => (
    <tbody>
      <FullRow kind="group">
        <a href={link(path)}>{history.sandboxName}</a>
        <Outcome history={history} />
      </FullRow>
      {steps.map((step) => <StepRow key={step.number} history={history} step={step} search={search} />)}
      {hasMore && <FullRow kind="rest"><a href={link(path, { search })}>More steps of {history.sandboxName} match</a></FullRow>}
    </tbody>
  ), [match]);
}
