// One page of episodes. The server filters and sorts them.
import { useRef } from "preact/hooks";
import { link } from "../api";
import { ago, bytes, count, dateTime, escapeControls, plural } from "../format";
import type { History, HistoryPage } from "../history/data";
import { Fault, Recovery, trialLink } from "../history/facts";
import { describeLag } from "../history/protection";
import { elapsed, scoreText } from "../history/texts";
import { runLabels } from "../labels";
import { changeView, Choice, equals, narrowLink, sortableHeaders, type View } from "./view";

interface Columns {
  view: View;
  /** The key of the score. Empty if there is none. */
  score: string;
  /** The field that names the task, such as "metadata.task". Empty if there is none. */
  task: string;
}

/** Users choose the keys, and every object inherits some, such as "constructor". */
const own = <T,>(map: Record<string, T> = {}, key: string): T | undefined => (Object.hasOwn(map, key) ? map[key] : undefined);

function textOf(history: History, field: string): string | undefined {
  const [, map, key] = /^(metadata|labels)\.(.+)/.exec(field) ?? [];
  return map ? own(history[map as "metadata" | "labels"], key) : undefined;
}

export function Episodes({ page, ...columns }: Columns & { page: HistoryPage }) {
  const { view, score } = columns;
  const { histories = [], nextPageToken = "", totalSize } = page;
  const task = histories.some((each) => textOf(each, columns.task)) ? columns.task : "";
  const added = view.columns.split(",").filter(Boolean);
  const usual = ["agent", "error"].filter((key) => histories.some((each) => each.metadata?.[key]));
  const fields = [...new Set([task, ...[...usual, ...added].map((key) => `metadata.${key}`)])].filter(Boolean);
  const hasTurns = histories.some((each) => each.turns);
  const offered = histories.flatMap((each) => Object.keys(each.metadata ?? {})).filter((key) => !fields.includes(`metadata.${key}`));
  const show = (keys: string[]) => changeView(view, { columns: keys.join(","), page: view.page });
  const header = sortableHeaders(view.order || "create_time desc", (order) => changeView(view, { order }));
  const table = useRef<HTMLTableElement>(null);
  // The API has no token for the previous page, so it is unknown after a reload.
  const previous = useRef(new Map<string, string>()).current;
  const goTo = (token = "") => {
    changeView(view, { page: token });
    table.current?.scrollIntoView();
  };
  const goOn = () => {
    if (nextPageToken !== view.page) previous.set(nextPageToken, view.page);
    goTo(nextPageToken);
  };
  return (
    <>
      {(offered.length > 0 || added.length > 0) && (
        <div class="added-columns">
          {added.map((key) => <button type="button" key={key} onClick={() => show(added.filter((each) => each !== key))}>Hide {key}</button>)}
          {offered.length > 0 && <Choice key={view.columns} label="Add a column" options={["", ...offered.sort()]} onChange={(key) => show([...added, key])} />}
        </div>
      )}
      <table ref={table} class="list episodes">
        <thead>
          <tr>
            {header("Episode", "sandbox_name")}
            {fields.map((field) => header(field.replace(/^\w+\./, ""), field, "wide"))}
            {score && header(score, `scores.${score}`, "end")}
            {hasTurns ? header("Turns", "turns", "end wider") : header("Commands", "commands", "end wider")}
            {header("Duration", "duration_s", "end wide")}
            {header("CPU time", "cpu_s", "end")}{header("Memory", "peak_memory_bytes", "end wider")}
            {header("Started", "create_time", "end wide")}
          </tr>
        </thead>
        <tbody>{histories.map((each) => <Row key={each.sandboxId} history={each} {...columns} fields={fields} hasTurns={hasTurns} />)}</tbody>
      </table>
      {(view.page || nextPageToken) && (
        <nav class="pager" aria-label="Pages of the list">
          <button type="button" disabled={!view.page} onClick={() => goTo(previous.get(view.page))}>
            {view.page && !previous.has(view.page) ? "First" : "Previous"}
          </button>
          <span class="quiet">{count(histories.length)} of {count(totalSize)}</span>
          <button type="button" disabled={!nextPageToken} onClick={goOn}>Next</button>
        </nav>
      )}
    </>
  );
}

function Row({ history, view, score, fields, hasTurns }: Columns & { history: History; fields: string[]; hasTurns: boolean }) {
  const { protectionLag, warning } = history;
  const attempts = history.metadata?.repeated_as ? 0 : Number(history.metadata?.attempt);
  return (
    <tr>
      <td>
        <a href={link(`histories/${history.sandboxId}`)}>{history.sandboxName}</a>
        <span class="labels">
          <Fault history={history} />
          {!history.expireTime && <span class="label live">not deleted</span>}
          <Recovery history={history} />
          {attempts > 1 && <a class="label" href={trialLink(history.sandboxId)}>repeated: {attempts} attempts</a>}
          {!!history.gaps && <span class="label warn">{plural(history.gaps, "gap")}</span>}
          {warning
            ? <span class="label warn" title={warning}>steps may be missing</span>
            : protectionLag?.reason && <span class="label warn" title={describeLag(protectionLag)}>protection lags</span>}
          {!view.label && runLabels(history.labels).map((pair) => <span class="label" key={pair[0]}>{pair.join("=")}</span>)}
        </span>
      </td>
      {fields.map((field) => {
        const text = textOf(history, field);
        return <td class="wide" key={field}>{text ? <a class="clamp" href={narrowLink(view, equals(field, text))}>{escapeControls(text)}</a> : "–"}</td>;
      })}
      {score && <td class="end">{scoreText(own(history.scores, score))}</td>}
      <td class="end wider">{count(hasTurns ? history.turns : history.commands)}</td>
      <td class="end wide">{elapsed(history.durationS ?? 0)}</td>
      <td class="end">{elapsed(history.cpuS ?? 0)}</td>
      <td class="end wider">{history.peakMemoryBytes ? bytes(history.peakMemoryBytes) : "–"}</td>
      <td class="end wide" title={dateTime(history.createTime)}>{ago(history.createTime)}</td>
    </tr>
  );
}
