// The placeholder for tabs that need a running sandbox.
import type { ComponentChildren } from "preact";
import type { Sandbox } from "../types";
import { Empty } from "../ui";

const ADVICE: Record<string, string> = {
  PAUSED: "The sandbox is paused. Resume it first.",
  SAVED: "The sandbox is paused to disk. Resume it first.",
  STOPPING: "The sandbox is being stopped.",
  STOPPED: "The sandbox is stopped. Start it first.",
  QUEUED: "The sandbox starts by itself as soon as its node has room.",
  FAILED: "The sandbox has failed. The overview says why.",
  LOST: "The node of the sandbox does not answer. If it comes back, so does the sandbox.",
  DELETING: "The sandbox is being deleted.",
  DELETED: "The sandbox has been deleted.",
};

/** Returns why a sandbox is not running; empty if it is ready or still being created. */
export const whyNotRunning = (sandbox: Sandbox): string => ADVICE[sandbox.state.replace("SANDBOX_STATE_", "")] ?? "";

export function NotRunning({ sandbox, title, children }: { sandbox: Sandbox; title: string; children?: ComponentChildren }) {
  return (
    <Empty title={title}>
      <p>{whyNotRunning(sandbox) || "This opens as soon as the sandbox is ready."}</p>
      {children}
    </Empty>
  );
}
