// Says which steps would be lost with their node, and why.
import { encodeSegment, get } from "../api";
import { duration, escapeControls, plural } from "../format";
import { useData, usePolling } from "../state";
import type { ProtectionLag } from "../types";
import type { History } from "./data";

/** Pause between two requests. No watch reports the lag. */
const POLL_MS = 5000;

/** Returns a sentence such as "Protection lags by 3 steps and 40 s: REASON." */
export function describeLag({ steps, sinceTime, reason = "" }: ProtectionLag): string {
  const age = sinceTime && duration((Date.now() - Date.parse(sinceTime)) / 1000);
  const amount = [steps && plural(steps, "step"), age].filter(Boolean).join(" and ");
  return `Protection ${amount ? `lags by ${amount}` : "is incomplete"}: ${escapeControls(reason) || "replication is in progress"}.`;
}

/** Shows a warning while the steps of a sandbox cannot be replicated. `shown` is a problem that the page already shows. */
export function ProtectionWarning({ sandboxId, shown }: { sandboxId: string; shown?: string }) {
  const { data, error, reload } = useData((signal) => get<History>(`/v1/histories/${encodeSegment(sandboxId)}`, {}, signal), sandboxId);
  usePolling({ data, error, reload }, data?.expireTime ? undefined : POLL_MS);
  const lag = data?.protectionLag;
  const unknown = error?.message ?? (lag?.steps ? "" : data?.warning);
  if (unknown) {
    return shown?.includes(unknown) ? null : <div class="problem warn"><p>Protection is unknown: {escapeControls(unknown)}</p></div>;
  }
  if (!lag?.reason) return null;
  return (
    <div class="problem warn">
      <p>{describeLag(lag)}</p>
      <p class="quiet">Steps without a second replica would be lost with their node.</p>
    </div>
  );
}
