// Formats the command, output and result of a step.
import { escapeControls, quote } from "../format";
import type { Step } from "./data";

const SCRIPT_OPTIONS = ["-c", "-lc", "-l -c", "--login -c"];
/** The programs for which these options are followed by a script. */
const SHELL = /(^|\/)(sh|ash|bash|dash|fish|ksh|zsh)$/;

/** Returns the command of a step as one string. For `sh -c`, returns only the script. */
export function rawCommandOf({ argv = [], kind }: Step): string {
  if (["STEP_KIND_MARK", "STEP_KIND_TURN", "STEP_KIND_NOTICE"].includes(kind!)) return argv.join(" ");
  const isScript = SCRIPT_OPTIONS.includes(argv.slice(1, -1).join(" ")) && SHELL.test(argv[0]);
  return isScript ? argv[argv.length - 1] : argv.map(quote).join(" ");
}

export const commandOf = (step: Step): string => escapeControls(rawCommandOf(step));

export const decodeOutput = ({ output = "" }: Step): string =>
  new TextDecoder("utf-8", { ignoreBOM: true }).decode(Uint8Array.from(atob(output), (each) => each.charCodeAt(0)));

/** Returns the output without colours. Unlike a terminal, the page never overwrites earlier text. */
export const outputOf = (step: Step): string =>
  escapeControls(decodeOutput(step).replace(/\x1b\[[0-9;?]*[a-zA-Z]/g, "").replace(/\r+\n?/g, "\n"));

/** Formats the duration of a step, which can be very short. */
export function elapsed(seconds: number): string {
  if (seconds < 1) return `${Math.round(seconds * 1000)} ms`;
  if (seconds < 120) return `${seconds.toFixed(1)} s`;
  return seconds < 7200 ? `${(seconds / 60).toFixed(1)} min` : `${(seconds / 3600).toFixed(1)} h`;
}

/** Formats a score with three decimals, so that the scores of a column line up. */
export function scoreText(value: number | undefined): string {
  if (value === undefined) return "–";
  const size = Math.abs(value);
  return size >= 1e9 || (size && size < 1e-3) ? Number(value).toExponential(2) : Number(value).toFixed(3);
}

/** Returns the label and the colour for the result of a step. */
export function resultOf({ kind, exit, reason, argv }: Step): [text: string, colour: string] {
  if (kind === "STEP_KIND_START") return reason === "SANDBOX_RESTORED" ? ["Recovery", "warn"] : ["Start", "still"];
  if (kind === "STEP_KIND_NOTICE") return argv?.length ? ["Interrupted", "warn"] : ["Loss", "bad"];
  if (kind === "STEP_KIND_TURN") return ["Turn", "still"];
  if (kind === "STEP_KIND_SAVE") return ["Saved", "still"];
  if (kind === "STEP_KIND_END") return ["End", "still"];
  if (kind === "STEP_KIND_MARK") return ["Claimed", "still"];
  if (kind === "STEP_KIND_FILE_CALL") return reason ? ["Failed", "bad"] : ["Done", "good"];
  return exit ? [`Exit ${exit.exitCode ?? 0}`, exit.exitCode ? "bad" : "good"] : ["No status", "bad"];
}
