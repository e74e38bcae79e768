// Opens a shell in a new sandbox that has the files of a step.
import { useEffect, useRef, useState } from "preact/hooks";
import { get, link, encodeSegment } from "../api";
import { attempt } from "../notices";
import { createCopy } from "../sandbox/actions";
import type { SandboxSpec } from "../types";
import type { History } from "./data";

const TTL_S = 3600;

/**
 * Returns the spec of a copy for interactive debugging. The copy is not part of the run, so it must not change the
 * run's volumes, private network or recording. The start command is dropped because it could change the files.
 */
function shellSpec(spec: SandboxSpec): SandboxSpec {
  const {
    labels, onNodeLoss, onPreemption, priority, idleTimeout, startCommand, volumes, downloads, ...kept
  } = spec;
  return {
    ...kept,
    ttl: `${TTL_S}s`,
    history: "0s", // overrides the project's default
    network: { ...spec.network, private: undefined },
    downloads: downloads?.startsWith("record:") ? "cache" : downloads,
  };
}

/** Returns the number of the step whose files a snapshot has. */
export const stepOf = (snapshot: string): number => Number(snapshot.slice(snapshot.lastIndexOf("-") + 1));

interface ShellProps {
  history: History;
  snapshot: string;
  title: string;
  isPrimary?: boolean;
}

export function ShellButton({ history, snapshot, title, isPrimary }: ShellProps) {
  const [isBusy, setBusy] = useState(false);
  const isShown = useRef(true);
  useEffect(() => () => void (isShown.current = false), []);
  const open = async () => {
    setBusy(true);
    await attempt(async () => {
      const { spec } = await get<{ spec: SandboxSpec }>(`/v1/snapshots/${encodeSegment(snapshot)}`);
      const name = `${history.sandboxName.slice(0, 32)}-step-${stepOf(snapshot)}-${Math.random().toString(36).slice(2, 6)}`;
      const sandbox = await createCopy(shellSpec(spec), name);
      if (isShown.current) location.hash = link(`sandboxes/${sandbox.id}/terminal`);
    });
    setBusy(false);
  };
  return (
    <button type="button" class={isPrimary ? "primary" : ""} disabled={isBusy} onClick={open}>
      {isBusy ? "Starting a copy…" : title}
    </button>
  );
}
