// What pages say that need a running sandbox.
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

/** Says why a sandbox does not become ready by itself; empty if it does. */
export const whyNotRunning = (box: Sandbox): string => ADVICE[box.state.replace("SANDBOX_STATE_", "")] ?? "";

export function NotRunning({ box, title, children }: { box: Sandbox; title: string; children?: ComponentChildren }) {
  return (
    <Empty title={title}>
      <p>{whyNotRunning(box) || "This opens as soon as the sandbox is ready."}</p>
      {children}
    </Empty>
  );
}
