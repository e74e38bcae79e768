// The runs of a project: its histories, counted by label.
import { useState } from "preact/hooks";
import { get, link } from "../api";
import { ago, count, dateTime } from "../format";
import { scoreText } from "../history/texts";
import { RUN_KEYS, userLabels } from "../labels";
import { useData } from "../state";
import { Loading, Problem, Warning } from "../ui";
import { Disturbed } from "./summary";
import { changeView, Choice, IS_DISTURBED, type View } from "./view";

/** Number of runs that are shown until the user expands the list. */
const RUNS_SHOWN = 8;

interface LabelCount {
  key: string;
  value?: string;
  trials?: number;
  disturbedTrials?: number;
  meanReward?: number;
  updateTime?: string;
}

export function Runs({ view }: { view: View }) {
  const [isComplete, setComplete] = useState(false);
  const { data, error, reload } = useData((signal) => get<{ labels?: LabelCount[]; warning?: string }>("/v1/histories:count", {}, signal), "");
  if (!data) return error ? <Problem error={error} retry={reload} /> : <Loading />;
  const counts = data.labels ?? [];
  const of = (key: string) => counts.filter((each) => each.key === key);
  // Of other labels, those with few values most likely identify runs.
  const keys = userLabels(Object.fromEntries(counts.map(({ key }) => [key, ""]))).map(([key]) => key)
    .sort((a, b) => RUN_KEYS.indexOf(b) - RUN_KEYS.indexOf(a) || of(a).length - of(b).length);
  if (!keys.length) return null;
  const key = keys.includes(view.runs) ? view.runs : keys[0];
  const runs = of(key);
  return (
    <section aria-label="Runs">
      <div class="runs">
        <h2>Runs</h2>
        <Choice label="by the label" value={key} options={keys} onChange={(chosen) => changeView(view, { runs: chosen })} />
      </div>
      <Warning title="The counts may be too low" reason={data.warning} />
      <table class="list">
        <thead>
          <tr>
            <th>Label</th><th class="end">Episodes</th><th class="end">Mean reward</th><th class="end wide">Disturbed</th>
            <th class="end wide">Last step</th>
          </tr>
        </thead>
        <tbody>{runs.slice(0, isComplete ? undefined : RUNS_SHOWN).map((each) => <Row key={each.value} run={each} />)}</tbody>
      </table>
      {!isComplete && runs.length > RUNS_SHOWN && (
        <p class="pager"><button type="button" class="plain" onClick={() => setComplete(true)}>Show the latest {count(runs.length)}</button></p>
      )}
    </section>
  );
}

function Row({ run }: { run: LabelCount }) {
  const label = `${run.key}=${run.value ?? ""}`;
  return (
    <tr>
      <td><a href={link("histories", { label })}>{label}</a></td>
      <td class="end">{count(run.trials)}</td>
      <td class="end">{scoreText(run.meanReward)}</td>
      <td class="end wide"><Disturbed number={run.disturbedTrials} href={link("histories", { label, filter: IS_DISTURBED })} /></td>
      <td class="end wide" title={dateTime(run.updateTime)}>{ago(run.updateTime)}</td>
    </tr>
  );
}
