// Lists the snapshots and steps to which a sandbox can be restored.
import { useState } from "preact/hooks";
import { getAll } from "../api";
import { ago, enumLabel, escapeControls } from "../format";
import { numberOf, readSteps, type Step } from "../history/data";
import { rawCommandOf } from "../history/texts";
import { useData } from "../state";
import type { Sandbox } from "../types";
import { Field, Problem } from "../ui";

const STEPS_MAX = 1000;
const COMMAND_LENGTH_MAX = 60;

interface Snapshot {
  name: string;
  sandboxName?: string;
  createTime?: string;
}

const describe = (step: Step): string =>
  escapeControls(rawCommandOf(step).slice(0, COMMAND_LENGTH_MAX)) || enumLabel(step.kind, "STEP_KIND_");

/** Returns the latest steps that have files, the newest first. */
async function readLastSteps({ id, spec }: Sandbox, signal: AbortSignal): Promise<Step[]> {
  let steps: Step[] = [];
  if (!parseFloat(spec?.history ?? "")) return steps;
  for await (const page of readSteps(id, {}, signal)) {
    steps = [...steps, ...(page.steps ?? []).filter((step) => step.snapshot)].slice(-STEPS_MAX);
  }
  return steps.reverse();
}

/** The form field `snapshot`, and a list that fills it. */
export function SnapshotChoice({ sandbox }: { sandbox: Sandbox }) {
  const [name, setName] = useState("");
  const snapshots = useData((signal) => getAll<{ snapshots?: Snapshot[] }>("/v1/snapshots", "snapshots", signal), "");
  const steps = useData((signal) => readLastSteps(sandbox, signal), sandbox.id);
  const ofSnapshots = (isOwn: boolean) => (snapshots.data?.snapshots ?? [])
    .filter((each) => (each.sandboxName === sandbox.name) === isOwn)
    .map((each) => [each.name, `${each.name} · ${ago(each.createTime)}`]);
  const groups = Object.entries({
    "Its snapshots": ofSnapshots(true),
    "Its steps": (steps.data ?? []).map((step) => [step.snapshot!, `Step ${numberOf(step)} · ${describe(step)}`]),
    "Other snapshots": ofSnapshots(false),
  }).filter(([, options]) => options.length);
  const error = snapshots.error ?? steps.error;
  return (
    <>
      {error && <Problem error={error} />}
      {snapshots.data && steps.data && !groups.length && <p class="quiet">There are no snapshots or steps yet.</p>}
      {groups.length > 0 && (
        <Field label="Snapshots and steps">
          {(id) => (
            <select id={id} size={8} onChange={(event) => setName(event.currentTarget.value)}>
              {groups.map(([title, options]) => (
                <optgroup key={title} label={title}>{options.map(([value, text]) => <option value={value}>{text}</option>)}</optgroup>
              ))}
            </select>
          )}
        </Field>
      )}
      <Field label="Name of the snapshot">
        {(id) => <input id={id} name="snapshot" required autocomplete="off" value={name} onInput={(event) => setName(event.currentTarget.value)} />}
      </Field>
    </>
  );
}
