// The facts of an episode: its totals, scores, metadata, parent and branches.
import { useState } from "preact/hooks";
import { get, link, encodeSegment } from "../api";
import { bytes, count, dateTime, enumLabel, escapeControls, plural, shortImage, until, sentence } from "../format";
import { userLabels } from "../labels";
import { equals } from "../run/view";
import { useData } from "../state";
import type { History, HistoryPage, StepPage } from "./data";
import { commandOf, elapsed, outputOf, resultOf, scoreText } from "./texts";

/** A link leads to the other branches. */
const BRANCHES_SHOWN = 5;
/** The output of a branch or a grader is that of its last steps. Its own page has all of them. */
const STEPS_SHOWN = 10;

const sorted = <T,>(map: Record<string, T> = {}): [string, T][] =>
  Object.entries(map).sort(([a], [b]) => Number(b === "reward") - Number(a === "reward") || a.localeCompare(b));

export const Fault = ({ history: { clusterFault } }: { history: History }) =>
  clusterFault ? <span class="label bad" title="A fault of the cluster">{escapeControls(enumLabel(clusterFault, "").toLowerCase())}</span> : null;

const trialFilter = (id: string): string => ["sandbox_id", "metadata.repeated_as", "metadata.part_of"].map((field) => equals(field, id)).join(" OR ");

/** Returns the URL of all histories of a trial, for the id of its last attempt. */
export const trialLink = (id: string): string => link("histories", { filter: trialFilter(id), all: "1" });

export const isTrialFilter = (filter: string): boolean => filter === trialFilter(filter.split('"')[1] ?? "");

export function Recovery({ history }: { history: History }) {
  if (history.metadata?.repeated_as) return <span class="label warn" title="The harness has begun this trial again">repeated</span>;
  if (history.noticedRecoveries) return <span class="label warn" title="A call has failed, so the score may differ">noticed recovery</span>;
  if (history.resumedRecoveries) return <span class="label" title="The agent has continued its session from its last turn">resumed</span>;
  return history.recoveries ? <span class="label" title="Calls only took longer">hidden recovery</span> : null;
}

/** The first score and the cluster fault of an episode, for the place after its name. */
export function Outcome({ history }: { history: History }) {
  return (
    <span class="labels">
      {sorted(history.scores).slice(0, 1).map(([key, value]) => <span class="label" key={key}>{key} {scoreText(value)}</span>)}
      <Fault history={history} />
      <Recovery history={history} />
    </span>
  );
}

/** The search for branches waits for `hasSteps`, because the server would make the steps wait for it. */
export function Facts({ history, hasSteps }: { history: History; hasSteps: boolean }) {
  const { parent, clusterFault } = history;
  const { attempt, repeated_as: lastId, part_of: mainId } = history.metadata ?? {};
  return (
    <>
      <Totals history={history} />
      {parent && (
        <p class="summary quiet">
          Its parent is{" "}
          <a href={link(`histories/${encodeSegment(parent.sandboxId)}`, { step: String(parent.step ?? 0) })}>
            step {parent.step ?? 0} of {escapeControls(parent.sandboxId)}
          </a>.
        </p>
      )}
      {lastId && <p class="summary">This attempt does not count: the harness has <a href={link(`histories/${encodeSegment(lastId)}`)}>repeated the trial</a>.</p>}
      {!lastId && Number(attempt) > 1 && <p class="summary">This is attempt {Number(attempt)} of its trial. <a href={trialLink(history.sandboxId)}>Show all attempts</a></p>}
      {mainId && <p class="summary">This sandbox is a part of <a href={link(`histories/${encodeSegment(mainId)}`)}>a trial</a>.</p>}
      {clusterFault && <div class="problem"><p>A fault of the cluster has ended this episode or one of its commands: {escapeControls(clusterFault)}.</p></div>}
      <div class="about">
        <Pairs title="Scores" pairs={sorted(history.scores)} />
        <Pairs title="Metadata" pairs={sorted(history.metadata)} />
        <Branches history={history} maySearch={hasSteps} />
      </div>
    </>
  );
}

function Totals({ history }: { history: History }) {
  const { recoveries = 0, resumedRecoveries: resumed = 0, noticedRecoveries: noticed = 0 } = history;
  const outcomes = Object.entries({ hidden: recoveries - resumed - noticed, resumed, noticed }).filter(([, number]) => number);
  const facts = [
    `Image ${shortImage(history.image || "host")}`,
    plural(history.commands, "command"),
    history.turns && plural(history.turns, "turn"),
    `CPU ${elapsed(history.cpuS ?? 0)}`,
    history.gaps && plural(history.gaps, "gap"),
    recoveries && `restored ${plural(recoveries, "time")} (${outcomes.map(([name, number]) => `${number} ${name}`).join(", ")})`,
    bytes(history.dataBytes),
    `created ${dateTime(history.createTime)}`,
    history.expireTime && `expires ${until(history.expireTime)}`,
  ];
  return (
    <p class="summary quiet">
      {facts.filter(Boolean).join(" · ")}
      <span class="labels">
        {userLabels(history.labels).map((pair) => (
          <a class="label" key={pair[0]} href={link("histories", { label: pair.join("=") })}>{pair.join("=")}</a>
        ))}
      </span>
    </p>
  );
}

function Pairs({ title, pairs }: { title: string; pairs: [string, string | number][] }) {
  return (
    <section aria-label={title} tabIndex={0}>
      <h2>{title}</h2>
      {pairs.length
        ? <dl>{pairs.map(([key, value]) => <div key={key}><dt>{key}</dt><dd>{escapeControls(String(value))}</dd></div>)}</dl>
        : <span class="quiet">None</span>}
    </section>
  );
}

function Branches({ history, maySearch }: { history: History; maySearch: boolean }) {
  // The time lets the server skip all older episodes.
  const filter = `parent.sandbox_id = "${history.sandboxId}" AND create_time >= "${history.createTime}"`;
  const { data, error } = useData(
    async (signal) => (maySearch ? get<HistoryPage>("/v1/histories", { filter, orderBy: "create_time", pageSize: BRANCHES_SHOWN }, signal) : undefined),
    String(maySearch),
  );
  const warning = error?.message ?? data?.warning;
  return (
    <section class="branches" aria-label="Branches and graders" aria-busy={!data && !error}>
      <h2>Branches and graders</h2>
      {data?.histories?.map((each) => (
        <div key={each.sandboxId}>
          <a href={link(`histories/${each.sandboxId}`)}>{each.sandboxName}</a> <span class="quiet">from step {each.parent?.step ?? 0}</span>
          <Outcome history={each} />
          <LastOutput history={each} />
        </div>
      ))}
      {data?.nextPageToken && <a href={link("histories", { filter })}>Show all {count(data.totalSize)}</a>}
      {warning ? <p class="note">Some may be missing: {escapeControls(warning)}</p> : data && !data.totalSize && <span class="quiet">None</span>}
    </section>
  );
}

/** The last commands of a branch or a grader with their output, which is read only on request. */
function LastOutput({ history }: { history: History }) {
  const [isOpen, setOpen] = useState(false);
  const firstStep = Math.max(0, (history.lastStep ?? 0) + 1 - STEPS_SHOWN);
  const path = `/v1/histories/${encodeSegment(history.sandboxId)}/steps`;
  const { data, error } = useData(
    async (signal) => (isOpen ? get<StepPage>(path, { firstStep, pageSize: STEPS_SHOWN }, signal) : undefined),
    String(isOpen),
  );
  const commands = data?.steps?.filter((step) => step.kind === "STEP_KIND_COMMAND") ?? [];
  const warning = error?.message ?? data?.warning;
  return (
    <details onToggle={(event) => setOpen(event.currentTarget.open)}>
      <summary>Show output</summary>
      {commands.map((step) => (
        <div key={step.number}>
          <code>{commandOf(step)}</code> <span class="label">{resultOf(step)[0]}</span>
          {step.output && <pre class="text" tabIndex={0}>{outputOf(step)}</pre>}
        </div>
      ))}
      {data && !commands.length && <p class="quiet">These steps have no command.</p>}
      {data && (firstStep > 0 || data.nextPageToken) && <p class="quiet">Its own page has more steps.</p>}
      {warning && <p class="note">{sentence(escapeControls(warning))}</p>}
    </details>
  );
}
