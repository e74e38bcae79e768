// A step as a row of a table. A click expands the row to show its output, its changes, and the buttons for a shell.
import type { ComponentChildren } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { bytes, count, dateTime, plural, escapeControls, enumLabel, sentence } from "../format";
import { useRole } from "../roles";
import { ChangeList } from "../sandbox/changes";
import { useData } from "../state";
import { Loading, Problem } from "../ui";
import { type History, isTurn, numberOf, readSteps, secondsOf, type Step } from "./data";
import { ShellButton, stepOf } from "./shell";
import { commandOf, elapsed, outputOf, resultOf } from "./texts";

export function StepTable({ children }: { children: ComponentChildren }) {
  return (
    <table class="steps">
      <thead>
        <tr>
          <th class="number">Step</th><th>Command</th><th class="result">Result</th><th class="wide paths">Changed</th>
          <th class="wide end amount">Time</th><th class="wide end amount">Memory</th>
        </tr>
      </thead>
      {children}
    </table>
  );
}

const PHONE = matchMedia("(max-width: 760px)");

/** A row over all columns. A phone shows only the first three, and a larger span would show the hidden columns. */
export function FullRow({ kind, children }: { kind: string; children: ComponentChildren }) {
  const [isPhone, setPhone] = useState(PHONE.matches);
  useEffect(() => {
    const update = () => setPhone(PHONE.matches);
    PHONE.addEventListener("change", update);
    return () => PHONE.removeEventListener("change", update);
  }, []);
  return <tr class={kind}><td colSpan={isPhone ? 3 : 6}>{children}</td></tr>;
}

/** Harbor begins each command of an agent with this. It would fill the row. */
const PREAMBLE = /^(\(set -o pipefail\) 2>\/dev\/null && )?set -o pipefail;(?= )/;

const isCall = ({ kind }: Step): boolean => kind === "STEP_KIND_COMMAND" || kind === "STEP_KIND_FILE_CALL";

interface StepProps {
  history: History;
  step: Step;
  search: string;
  /** For a turn: its position among the turns, from 1, if that is known. */
  turn?: number;
  /** Each new value opens the row, and scrolls to it. */
  request?: object;
  onOpen?: (number: number) => void;
}

/** Each row has its own state, so a click does not render a thousand others again. */
export function StepRow({ history, step, search, turn, request, onOpen }: StepProps) {
  const [isOpen, setOpen] = useState(false);
  const element = useRef<HTMLTableRowElement>(null);
  useEffect(() => {
    if (!request) return;
    setOpen(true);
    element.current?.scrollIntoView();
  }, [request]);
  // Scroll again after the details have loaded: for the last rows, the page was too short before.
  const onLoad = () => request && element.current?.scrollIntoView();
  const toggle = () => {
    if (!isOpen) onOpen?.(numberOf(step));
    setOpen(!isOpen);
  };
  const [result, colour] = resultOf(step);
  const command = commandOf(step);
  const { changedCount = 0, generatedCount = 0 } = step;
  const others = changedCount - generatedCount - 1;
  const [first = ""] = step.changedPaths ?? [];
  const path = others >= 0 || (search && first.includes(search)) ? first : "";
  return (
    <>
      <tr ref={element} class={isOpen ? "step open" : "step"} onClick={toggle}>
        <td class="quiet">{numberOf(step)}</td>
        <td>
          <button type="button" class={command ? "mono" : "quiet"} aria-expanded={isOpen}>
            {turn && <b>Turn {turn} </b>}
            {step.resumes && <span class="label">resumed</span>}
            {turn ? <span class="quiet">{command}</span> : command.replace(PREAMBLE, "…") || escapeControls(step.message ?? "") || result}
          </button>
        </td>
        <td><span class={`state ${colour}`}>{result}</span></td>
        <td class="wide">
          {step.gap && <span class="label warn">gap</span>}
          {step.overlaps && !isTurn(step) && <span class="label">overlaps</span>}
          {path && <span class="mono" title={escapeControls(path)}>{escapeControls(path.slice(path.lastIndexOf("/") + 1))}</span>}
          {others > 0 && <small> +{count(others)}</small>}
          {generatedCount > 0 && <small> ({count(generatedCount)} generated)</small>}
        </td>
        <td class="wide end">{(isCall(step) || turn) && elapsed(secondsOf(step))}</td>
        <td class="wide end">{!!step.exit?.usage?.peakMemoryBytes && bytes(step.exit.usage.peakMemoryBytes)}</td>
      </tr>
      {isOpen && <FullRow kind="details"><Details history={history} brief={step} search={search} onLoad={onLoad} /></FullRow>}
    </>
  );
}

function Details({ history, brief, search, onLoad }: { history: History; brief: Step; search: string; onLoad: () => void }) {
  const mayUse = useRole("USER");
  const number = numberOf(brief);
  const { data: step, error, reload } = useData(async (signal) => {
    for await (const { steps: [found] = [], warning } of readSteps(history.sandboxId, { firstStep: number, pageSize: 1 }, signal)) {
      if (found && numberOf(found) === number) return found;
      if (warning) throw new Error(`This step cannot be read now: ${escapeControls(warning)}`);
      if (found) break;
    }
    throw new Error("The history does not have this step any more.");
  }, String(number));
  useEffect(() => void (step && onLoad()), [Boolean(step)]);
  const { snapshot, previousSnapshot, exit } = brief;
  const usage = exit?.usage;
  const facts = [
    dateTime(isTurn(brief) ? brief.endTime : brief.startTime),
    isTurn(brief) && "a request to the model, with what has changed before it",
    isCall(brief) && `took ${elapsed(secondsOf(brief))}`,
    usage?.cpuTime && `CPU ${elapsed(parseFloat(usage.cpuTime))}`,
    usage?.peakMemoryBytes && `memory ${bytes(usage.peakMemoryBytes)}`,
    usage?.writtenBytes && `wrote ${bytes(usage.writtenBytes)}`,
    brief.kind === "STEP_KIND_COMMAND" && step && !step.output && (step.outputBytes ? "its output was not kept" : "no output"),
  ];
  const notes = [
    !isTurn(brief) && brief.message,
    brief.resumes && "The agent has continued its own session after the loss of a node.",
    isTurn(brief) && brief.programs?.length && `Running besides the agent: ${brief.programs.join(", ")}`,
    exit?.reason && `${enumLabel(exit.reason, "")}.`,
    usage?.oomKills && `Processes that were killed for lack of memory: ${count(usage.oomKills)}.`,
    brief.gap && (snapshot
      ? `Only a part of the files of this step was saved: ${brief.gap}.`
      : `The files of this step were not saved: ${brief.gap}. Its changes are included in the next saved step.`),
    brief.overlaps && !isTurn(brief) && "Other commands or file calls ran at the same time, or a program marked steps. A change may belong to another step.",
    previousSnapshot && stepOf(previousSnapshot) !== number - 1
      && `The changes are relative to step ${stepOf(previousSnapshot)}, the last earlier step whose files were saved.`,
  ];
  return (
    <section aria-label={`Step ${number} of ${history.sandboxName}`}>
      {mayUse && snapshot && (
        <div class="shells">
          {previousSnapshot && <ShellButton history={history} snapshot={previousSnapshot} title="Shell before this step" isPrimary />}
          <ShellButton history={history} snapshot={snapshot} title="Shell after this step" />
          <small>The shell runs in a copy, which is deleted after an hour.</small>
        </div>
      )}
      {notes.map((each) => !!each && <p class="note">{sentence(escapeControls(each))}</p>)}
      {!!brief.argv?.length && <pre class="text" tabIndex={0}>{commandOf(step ?? brief)}</pre>}
      <p class="machine">{facts.filter(Boolean).join(" · ")}</p>
      {error && <Problem error={error} retry={reload} />}
      {!step && !error && <Loading />}
      {step?.output && <Output step={step} />}
      {previousSnapshot && <h2>Changes</h2>}
      {previousSnapshot && (mayUse
        ? <ChangeList query={{ snapshot, since: previousSnapshot }} opens={search} />
        : <Paths step={step ?? brief} />)}
    </section>
  );
}

function Output({ step }: { step: Step }) {
  const element = useRef<HTMLPreElement>(null);
  // Scroll to the end, where programs usually print their errors.
  useEffect(() => element.current?.scrollTo(0, element.current.scrollHeight), []);
  const kept = atob(step.output ?? "").length;
  const isCut = kept < (step.outputBytes ?? 0);
  return (
    <>
      <h2>Output {isCut && <small>{bytes(kept)} at the end of {bytes(step.outputBytes)}</small>}</h2>
      <pre class="text" tabIndex={0} ref={element}>{outputOf(step)}</pre>
    </>
  );
}

/** Lists only the changed paths, because the role viewer may not read files. */
function Paths({ step: { changedPaths = [], changedCount } }: { step: Step }) {
  const lines = changedPaths.map((each) => escapeControls(each).replaceAll("\n", "\\n"));
  return (
    <>
      <p class="quiet">{plural(changedCount, "file")}</p>
      {changedPaths.length > 0 && <pre class="text" tabIndex={0}>{lines.join("\n")}</pre>}
    </>
  );
}
