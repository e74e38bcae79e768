// The history of one sandbox: a summary, two charts, and its steps.
import { Fragment } from "preact";
import { useRef, useState } from "preact/hooks";
import { get, link, encodeSegment } from "../api";
import { bytes, count, escapeControls } from "../format";
import { type Route, replaceRoute, useData } from "../state";
import { Empty, Heading, Loading, Problem, TextFilter } from "../ui";
import { Chart, INTERVALS_MAX, percent, roundStep, valueAxis } from "./chart";
import { type History, isTurn, numberOf, readSteps, secondsOf, type Step } from "./data";
import { Export } from "./export";
import { Facts } from "./facts";
import { ProtectionWarning } from "./protection";
import { FullRow, StepRow, StepTable } from "./step";
import { elapsed } from "./texts";

/** Maximum number of steps per page. More rows would make the page slow. */
const ROWS_MAX = 2000;
/** How many numbers a recovery skips: `UNCOPIED_STEPS_MAX` in prism_contract/limits.py. */
const SKIPPED_MAX = 1000;

interface Steps {
  steps: Step[];
  hasMore: boolean;
  warning?: string;
}

async function loadSteps(id: string, firstStep: number, search: string, signal: AbortSignal): Promise<Steps> {
  const steps: Step[] = [];
  let warning: string | undefined;
  for await (const page of readSteps(id, { firstStep, search, brief: true }, signal)) {
    steps.push(...(page.steps ?? []));
    warning ||= page.warning;
    if (steps.length > ROWS_MAX) break;
  }
  // A turn is only a moment. Show the time since the previous step, in which the model and its tools have worked.
  if (!search) steps.forEach((step, at) => at && isTurn(step) && (step.startTime = steps[at - 1].endTime));
  return { steps: steps.slice(0, ROWS_MAX), hasMore: steps.length > ROWS_MAX, warning };
}

export function Timeline({ route }: { route: Route }) {
  const [, name] = route.path;
  const search = route.query.get("search") ?? "";
  const wanted = route.query.has("step") ? Number(route.query.get("step")) : undefined;
  const from = Number(route.query.get("from") ?? (search ? 0 : Math.floor((wanted ?? 0) / ROWS_MAX) * ROWS_MAX)) || 0;
  const found = useData((signal) => get<History>(`/v1/histories/${encodeSegment(name)}`, {}, signal), name);
  const history = found.data;
  const loaded = useData(
    async (signal) => history && loadSteps(history.sandboxId, from, search, signal),
    JSON.stringify([history?.sandboxId, from, search]),
  );
  const hasSteps = useRef(false);
  hasSteps.current ||= Boolean(loaded.data ?? loaded.error);
  const crumbs = <p class="crumbs"><a href={link("histories")}>Histories</a></p>;
  if (!history) return <>{crumbs}{found.error ? <Problem error={found.error} retry={found.reload} /> : <Loading />}</>;
  const path = `histories/${history.sandboxId}`;
  const address = (step: number) =>
    link(path, { ...(search && { search }), ...(from > 0 && { from: String(from) }), step: String(step) });
  const reload = () => {
    found.reload();
    loaded.reload();
  };
  const goToPage = (first: number) => {
    location.hash = link(path, { ...(search && { search }), from: String(first) });
    scrollTo(0, 0);
  };
  const error = found.error ?? loaded.error;
  const { steps = [], hasMore, warning } = loaded.data ?? {};
  const turns = new Map((search || from ? [] : steps.filter(isTurn)).map((step, at) => [step, at + 1]));
  const after = (index: number) => (index ? numberOf(steps[index - 1]) + 1 : from);
  return (
    <>
      {crumbs}
      <Heading title={history.sandboxName}>
        {!history.expireTime && <a class="button" href={link(`sandboxes/${history.sandboxId}`)}>Open the sandbox</a>}
        {!history.expireTime && <button type="button" onClick={reload}>Load new steps</button>}
        <Export name={history.sandboxName} histories={async () => ({ histories: [history] })} />
      </Heading>
      <Facts history={history} hasSteps={hasSteps.current} />
      {error && <Problem error={error} retry={reload} />}
      {warning && <Problem error={new Error(`Steps may be missing: ${escapeControls(warning)}`)} retry={reload} />}
      {(!history.expireTime || history.protectionLag?.reason || history.warning) && (
        <ProtectionWarning sandboxId={history.sandboxId} shown={error?.message ?? warning} />
      )}
      {!search && steps.length > 1 && (
        <section class="charts low">
          <Bars title="Time" unit={["Seconds", 1]} steps={steps} value={secondsOf} format={elapsed} address={address} />
          <Bars title="Memory" unit={["MiB", 1024 ** 2]} steps={steps} value={(it) => it.exit?.usage?.peakMemoryBytes ?? 0} format={bytes} address={address} />
        </section>
      )}
      <search class="filters">
        <TextFilter
          label="Search the steps" example="a path, a command or output" isLong value={search}
          onChange={(text) => replaceRoute(link(path, text ? { search: text } : {}))}
        />
        {search && wanted !== undefined && <a href={link(path, { step: String(wanted) })}>Show all steps</a>}
      </search>
      {!loaded.data && !error && <Loading />}
      {loaded.data && !steps.length && <Empty title={search ? "No step matches" : "There are no steps"} />}
      {steps.length > 0 && (
        <StepTable>
          <tbody>
            {steps.map((step, index) => (
              <Fragment key={numberOf(step)}>
                {!search && after(index) < numberOf(step) && <Missing first={after(index)} next={step} />}
                <StepRow
                  history={history} step={step} search={search} turn={turns.get(step)}
                  request={numberOf(step) === wanted ? route : undefined}
                  onOpen={(number) => window.history.replaceState(null, "", address(number))}
                />
              </Fragment>
            ))}
          </tbody>
        </StepTable>
      )}
      {loaded.data && (from > 0 || hasMore) && (
        <nav class="pager" aria-label="Pages of the steps">
          <button type="button" disabled={!from} onClick={() => goToPage(Math.max(0, from - ROWS_MAX))}>Earlier</button>
          <span class="quiet">From step {count(from)}</span>
          <button type="button" disabled={!hasMore} onClick={() => goToPage(after(steps.length))}>Later</button>
        </nav>
      )}
    </>
  );
}

function Missing({ first, next }: { first: number; next: Step }) {
  const last = numberOf(next) - 1;
  if (next.kind === "STEP_KIND_START" && next.reason === "SANDBOX_RESTORED" && last - first < SKIPPED_MAX) {
    return <FullRow kind="skipped">A recovery skips numbers. The last calls before it may be unlisted if they changed no file.</FullRow>;
  }
  return (
    <FullRow kind="missing">
      {first === last ? `Step ${first} is` : `Steps ${first} to ${last} are`} missing: either lost with a node, or never stored.
    </FullRow>
  );
}

interface BarsProps {
  title: string;
  unit: [name: string, size: number];
  steps: Step[];
  value: (step: Step) => number;
  format: (value: number) => string;
  address: (step: number) => string;
}

/** More bars would be too thin to see. With more steps, each bar shows the maximum of several steps. */
const BARS_MAX = 120;

/** A bar chart. A click on a bar opens its step. The table has the same figures for the keyboard and screen readers. */
function Bars({ title, unit: [unitName, unitSize], steps, value, format, address }: BarsProps) {
  const [hovered, setHovered] = useState<Step>();
  const largest = (some: Step[]) => some.reduce((best, each) => (value(each) > value(best) ? each : best));
  const size = Math.ceil(steps.length / BARS_MAX);
  const bars = Array.from({ length: Math.ceil(steps.length / size) }, (_, at) => largest(steps.slice(at * size, (at + 1) * size)));
  const top = largest(bars);
  const named = hovered ?? top;
  const every = Math.ceil(roundStep(bars.length / INTERVALS_MAX));
  const ticks = bars.map((_, at): [number, string] => [at + 0.5, count(numberOf(steps[at * size]))]).filter((_, at) => at % every === 0);
  const x = { title: "Step", low: 0, high: bars.length, ticks };
  const y = valueAxis(unitName, [value(top) / unitSize]);
  return (
    <Chart title={title} x={x} y={y} reading={<><b>{format(value(named))}</b> {hovered ? "in" : "at most, in"} step {numberOf(named)}</>}>
      {bars.map((step, at) => (
        <div
          key={numberOf(step)} class="column" style={{ left: `${percent(x, at)}%`, width: `${percent(x, 1)}%` }}
          onPointerEnter={() => setHovered(step)} onPointerLeave={() => setHovered(undefined)}
          onClick={() => replaceRoute(address(numberOf(step)))}
        >
          <span style={{ height: `${percent(y, value(step) / unitSize)}%` }} />
        </div>
      ))}
    </Chart>
  );
}
