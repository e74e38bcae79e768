// The statistics of a run: totals, charts over time, tasks and changed paths.
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { count, dateTime, escapeControls, plural } from "../format";
import { Chart, percent, timeAxis, valueAxis } from "../history/chart";
import { elapsed, scoreText } from "../history/texts";
import { Empty } from "../ui";
import { changeView, Choice, equals, HAS_FAULT, IS_DISTURBED, IS_REPEAT, narrowLink, sortableHeaders, type View, viewLink } from "./view";

interface Statistics {
  histories?: number;
  scored?: number;
  meanScore?: number;
  minScore?: number;
  maxScore?: number;
  clusterFaults?: number;
  hiddenRecoveries?: number;
  noticedRecoveries?: number;
  resumedRecoveries?: number;
  repeats?: number;
  disturbed?: number;
  meanCpuS?: number;
}

/** The response of SummarizeHistories. */
export interface Summary {
  total?: Statistics;
  score?: string;
  groupBy?: string;
  scoreKeys?: string[];
  groupKeys?: string[];
  buckets?: { startTime: string; statistics: Statistics }[];
  bucketS?: number;
  groups?: { name?: string; statistics: Statistics }[];
  groupCount?: number;
  paths?: { path: string; statistics: Statistics }[];
  pathSampleSize?: number;
  warning?: string;
}

interface SummaryProps {
  view: View;
  summary: Summary;
}

export function Totals({ view, summary: { total = {}, score } }: SummaryProps) {
  const unscored = (total.histories ?? 0) - (total.scored ?? 0);
  const outcomes = [
    [total.hiddenRecoveries, "Hidden recoveries", "recoveries > 0 AND noticed_recoveries = 0 AND resumed_recoveries = 0", "Calls only took longer"],
    [total.resumedRecoveries, "Resumed", "resumed_recoveries > 0 AND noticed_recoveries = 0", "The agent has continued its session from its last turn"],
    [total.repeats, "Repeated", IS_REPEAT, "The harness has begun the trial again"],
    [total.noticedRecoveries, "Noticed recoveries", "noticed_recoveries > 0", "A call has failed, so the score may differ"],
    [total.clusterFaults, "Cluster faults", HAS_FAULT, "A fault has ended the episode or one of its commands"],
  ] as const;
  const tile = (value: string, title: string, condition?: string, hint?: string) => (
    <a class="tile" title={hint} href={condition && narrowLink(view, condition)}><b>{value}</b><span>{title}</span></a>
  );
  return (
    <div class="tiles">
      {tile(count(total.histories), "Episodes")}
      {score && tile(scoreText(total.meanScore), `Mean ${score}`)}
      {score && tile(count(unscored), "Not scored", unscored ? `NOT scores.${score}:*` : undefined)}
      {tile(count(total.disturbed), "Disturbed", total.disturbed ? IS_DISTURBED : undefined, "Episodes with a fault, a recovery or a second attempt")}
      {outcomes.map(([number, title, condition, hint]) => !!number && tile(count(number), title, condition, hint))}
    </div>
  );
}

type Interval = Statistics & { start: number };

const isoTime = (seconds: number): string => new Date(Math.round(seconds * 1000)).toISOString().replace(".000", "");

/** The score and the number of episodes over time. A click on an interval selects its episodes. */
export function Trends({ view, summary: { buckets = [], bucketS = 1, score } }: SummaryProps) {
  const [hoveredStart, hover] = useState<number>();
  if (!buckets.length) return null;
  const all: Interval[] = buckets.map((each) => ({ ...each.statistics, start: Date.parse(each.startTime) / 1000 }));
  const hovered = all.find((each) => each.start === hoveredStart);
  const scored = all.filter((each) => Number.isFinite(each.meanScore));
  const x = timeAxis("Started", all[0].start, all.at(-1)!.start + bucketS);
  const scores = valueAxis(`Mean ${score}`, scored.map((each) => each.meanScore!));
  const counts = valueAxis(`Episodes per ${elapsed(bucketS).replace(".0", "")}`, all.map((each) => each.histories ?? 0), 1);
  const select = ({ start }: Interval) =>
    location.assign(narrowLink(view, `create_time >= "${isoTime(start)}"`, `create_time < "${isoTime(start + bucketS)}"`));
  const columns = (draw: (interval: Interval) => ComponentChildren) => all.map((each) => (
    <div
      key={each.start} class="column" style={{ left: `${percent(x, each.start)}%`, width: `${percent(x, x.low + bucketS)}%` }}
      onPointerEnter={() => hover(each.start)} onPointerLeave={() => hover(undefined)} onClick={() => select(each)}
    >{draw(each)}</div>
  ));
  const bar = (style: string, value = 0) => value > 0 && <span class={style} style={{ height: `${percent(counts, value)}%` }} />;
  const line = scored.map((each) => `${percent(x, each.start + bucketS / 2)},${100 - percent(scores, each.meanScore!)}`);
  const scoreReading = hovered
    ? <><b>{scoreText(hovered.meanScore)}</b> at {dateTime(isoTime(hovered.start))}</>
    : <>from <b>{scoreText(scored[0]?.meanScore)}</b> to <b>{scoreText(scored.at(-1)?.meanScore)}</b></>;
  const countReading = hovered
    ? <><b>{count(hovered.histories)}</b>, of which {count(hovered.disturbed)} disturbed</>
    : all.some((each) => each.clusterFaults) && <span class="state bad">cluster faults</span>;
  return (
    <section class="charts">
      {scored.length ? (
        <Chart title={`${score} over time`} reading={scoreReading} x={x} y={scores}>
          {columns((each) => scored.includes(each) && <i style={{ bottom: `${percent(scores, each.meanScore!)}%` }} />)}
          <svg viewBox="0 0 100 100" preserveAspectRatio="none"><polyline points={line.join(" ")} /></svg>
        </Chart>
      ) : <Empty title="These episodes have no score" line='prism.histories.annotate(sandbox.id, scores={"reward": 1})' />}
      <Chart title="Episodes" reading={countReading} x={x} y={counts}>
        {columns((each) => <>{bar("", each.histories)}{bar("bad", each.clusterFaults)}</>)}
      </Chart>
    </section>
  );
}

export const Disturbed = ({ number, href }: { number?: number; href: string }) =>
  number ? <a href={href}>{count(number)}</a> : <>–</>;

export function Tasks({ view, summary: { groups = [], groupBy = "", groupKeys, groupCount = 0, score } }: SummaryProps) {
  const header = sortableHeaders(view.groupOrder || "mean_score", (groupOrder) => changeView(view, { groupOrder }));
  return (
    <>
      <div class="compared">
        <Choice label="Group by" value={view.group || groupBy} options={groupKeys} onChange={(group) => changeView(view, { group })} />
        {groupCount > groups.length && <span class="quiet">The first {groups.length} of {plural(groupCount, "task")} in this order</span>}
      </div>
      {!groups.length ? (
        <Empty title="These episodes name no task" line='prism.histories.annotate(sandbox.id, metadata={"task": "HumanEval/0"})' />
      ) : (
        <table class="list tasks">
          <thead>
            <tr>
              {header("Task", "name")}{header("Episodes", "histories", "end")}{header(`Mean ${score || "score"}`, "mean_score", "end")}
              {header("Lowest", "min_score", "end wide")}{header("Highest", "max_score", "end wide")}
              {header("Disturbed", "disturbed", "end wide")}{header("Mean CPU time", "mean_cpu_s", "end wide")}
            </tr>
          </thead>
          <tbody>
            {groups.map(({ name = "", statistics: each }) => (
              <tr key={name}>
                <td><a class="clamp" href={narrowLink(view, equals(groupBy, name))}>{escapeControls(name) || '""'}</a></td>
                <td class="end">{count(each.histories)}</td>
                <td class="end">{scoreText(each.meanScore)}</td>
                <td class="end wide">{scoreText(each.minScore)}</td>
                <td class="end wide">{scoreText(each.maxScore)}</td>
                <td class="end wide"><Disturbed number={each.disturbed} href={narrowLink(view, equals(groupBy, name), IS_DISTURBED)} /></td>
                <td class="end wide">{elapsed(each.meanCpuS ?? 0)}</td>
              </tr>
            ))}
          </tbody>
        </table>
      )}
    </>
  );
}

/** Returns a pattern that matches a path. Patterns cannot contain "?", "[" or "{", so "*" stands for them. */
const patternOf = (path: string): string => path.replace(/[*?[{]+/g, "*").replace(/(.)\/$/, "$1");

export function Paths({ view, summary: { paths = [], pathSampleSize, total, score } }: SummaryProps) {
  if (!paths.length) return <Empty title="No changed paths were found"><p>Only finished episodes count here.</p></Empty>;
  const share = ({ histories = 0 }: Statistics) => `${((100 * histories) / (pathSampleSize || total?.histories || 1)).toFixed(1)}%`;
  return (
    <>
      <p class="quiet">
        The paths that finished episodes have changed most often, without generated files
        {!!pathSampleSize && `, in a random sample of ${count(pathSampleSize)}. A click on a path searches all episodes`}.
      </p>
      <table class="list changed">
        <thead><tr><th>Path</th><th class="wide end">Share</th><th class="end">Episodes</th><th class="end">Mean {score || "score"}</th></tr></thead>
        <tbody>
          {paths.map(({ path, statistics: each }) => (
            <tr key={path}>
              <td><a class="mono clamp" href={viewLink(view, { tab: "", changed: patternOf(path) })}>{escapeControls(path)}</a></td>
              <td class="wide end">{share(each)}<span class="bar"><span style={{ width: share(each) }} /></span></td>
              <td class="end">{count(each.histories)}</td>
              <td class="end">{scoreText(each.meanScore)}</td>
            </tr>
          ))}
        </tbody>
      </table>
    </>
  );
}
