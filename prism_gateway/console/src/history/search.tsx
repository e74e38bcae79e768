// Searches the steps of many sandboxes. The API searches one history at a time.
import { useEffect, useMemo, useRef, useState } from "preact/hooks";
import { type ApiError, link } from "../api";
import { count, plural } from "../format";
import { toApiError } from "../state";
import { Empty, Problem } from "../ui";
import { hasFailed, type History, readHistories, readSteps, type Selection, type Step, visitAll } from "./data";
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
  /** Number of histories that could not be read completely. `reason` is the first error. */
  unread: number;
  reason?: string;
  error?: ApiError;
  end?: "complete" | "stopped" | "full";
}

interface SearchProps {
  selection: Selection;
  search: string;
  onlyPaths: boolean;
  /** The number of the selected histories, if that is known. */
  total?: number;
}

async function searchOne(history: History, { search, onlyPaths }: SearchProps, signal: AbortSignal) {
  const steps: Step[] = [];
  let warning: string | undefined;
  const query = { search, brief: true, ...(!onlyPaths && { pageSize: ROWS_MAX + 1 }) };
  for await (const page of readSteps(history.sandboxId, query, signal)) {
    steps.push(...(page.steps ?? []).filter((it) => !onlyPaths || it.changedPaths?.some((path) => path.includes(search))));
    warning = page.warning;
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
    const failedFirst = (a: Match, b: Match) => Number(hasFailed(b.history)) - Number(hasFailed(a.history));
    const show = () => setProgress({ ...found, matches: [...found.matches].sort(failedFirst) });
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
    visitAll(readHistories(props.selection, signal), async (history) => {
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
    }).then(() => end("complete"), (error) => end("stopped", toApiError(error)));
    stop.current = () => end("stopped");
    return stop.current;
  }, []);
  return [progress, () => stop.current()];
}

/** Runs one search and shows its results. The caller must pass a new `key` for each search. */
export function Search(props: SearchProps & { onRetry: () => void }) {
  const [{ matches, searched, unread, reason, error, end }, stop] = useSearch(props);
  const total = Math.max(props.total ?? 0, searched);
  return (
    <>
      <div class="progress">
        {!end && <progress aria-label="Search" value={searched} max={total || 1} />}
        <span class="quiet" role="status">
          Searched {count(searched)}{end !== "complete" && ` of ${count(total)}`}, found in {plural(matches.length, "sandbox")}.
          {end === "full" && " The page cannot show more results: search for a longer text, or add a label."}
          {end === "stopped" && " The search has stopped."}
        </span>
        {!end && <button type="button" class="plain" onClick={stop}>Stop</button>}
      </div>
      {error && <Problem error={new Error(error.message)} retry={props.onRetry} />}
      {unread > 0 && (
        <Problem error={new Error(`Steps of ${plural(unread, "sandbox")} could not be read. ${reason}`)} retry={props.onRetry} />
      )}
      {end === "complete" && !matches.length && <Empty title="No step matches" />}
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
        {hasFailed(history) && <span class="state bad">Last command failed</span>}
      </FullRow>
      {steps.map((step) => <StepRow key={step.number} history={history} step={step} search={search} />)}
      {hasMore && <FullRow kind="rest"><a href={link(path, { search })}>More steps of {history.sandboxName} match</a></FullRow>}
    </tbody>
  ), [match]);
}
