// What happens to a sandbox that nobody uses.
import { useState } from "preact/hooks";
import { exactDuration, parseDuration } from "../format";
import type { SandboxSpec } from "../types";
import { Field } from "../ui";

const ON_IDLE: Record<string, string> = {
  ON_IDLE_DELETE: "is deleted with its files",
  ON_IDLE_STOP: "stops, and keeps its files",
  ON_IDLE_PAUSE: "pauses, and keeps its programs",
};

const onIdleOf = ({ onIdle = "" }: SandboxSpec): string => (onIdle in ON_IDLE ? onIdle : "ON_IDLE_DELETE");

/** Returns a text such as "for 30 min: stops, and keeps its files"; empty without an idle timeout. */
export const describeIdle = (spec: SandboxSpec): string =>
  spec.idleTimeout ? `for ${exactDuration(spec.idleTimeout)}: ${ON_IDLE[onIdleOf(spec)]}` : "";

/** Returns the values of `IdleFields`. Throws an Error if the timeout is not valid. */
export function readIdle(form: FormData): Pick<SandboxSpec, "idleTimeout" | "onIdle"> {
  const idleTimeout = parseDuration(String(form.get("idle")));
  return idleTimeout ? { idleTimeout, onIdle: String(form.get("onIdle")) } : {};
}

export function IdleFields({ spec = {} }: { spec?: SandboxSpec }) {
  const [onIdle, setOnIdle] = useState(onIdleOf(spec));
  return (
    <>
      <Field label="Idle timeout" hint="Time without a command, a file call or a connection to a port.">
        {(id) => <input id={id} name="idle" placeholder="never, or 30 min" defaultValue={spec.idleTimeout && exactDuration(spec.idleTimeout)} />}
      </Field>
      <Field label="When idle, the sandbox" hint="The next use starts or resumes it, unless it is deleted.">
        {(id) => (
          <select id={id} name="onIdle" value={onIdle} onChange={(event) => setOnIdle(event.currentTarget.value)}>
            {Object.entries(ON_IDLE).map(([value, text]) => <option key={value} value={value}>{text}</option>)}
          </select>
        )}
      </Field>
    </>
  );
}
