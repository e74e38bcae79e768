// The resource usage of a sandbox in the last hour.
import { bytes, cores, duration } from "../format";
import { Graph } from "../graph";
import type { Sandbox } from "../types";

/** One measurement. CPU time counts from the creation of the sandbox. */
export interface Sample {
  time: number;
  cpuTime: number;
  memory: number;
  disk: number;
}

const SHOWN_S = 3600;
/** Minimum time span of a graph, so that the first samples are not drawn as a dot. */
const SHOWN_S_MIN = 60;
/** A graph keeps about one sample per this many seconds. */
const STEP_S = 5;

const readSample = (time = "", cpuTime = "0", memory = 0, disk = 0): Sample => ({
  time: Date.parse(time) / 1000, cpuTime: Number.parseFloat(cpuTime), memory, disk,
});

/** Adds the samples from the usage of a sandbox. */
export function addSamples(samples: Sample[], { usage }: Sandbox): void {
  if (!usage?.measureTime) return;
  const history = usage.history?.map((each) => readSample(each.time, each.cpuTime, each.memoryBytes, each.diskBytes));
  const now = readSample(usage.measureTime, usage.cpuTime, usage.memoryBytes, usage.diskBytes);
  // After an interruption, a current sample can arrive before the history that fills the gap.
  while (history?.length && samples.length && samples.at(-1)!.time >= history[0].time) samples.pop();
  for (const sample of [...(history ?? []), now]) {
    if (samples.length && samples.at(-1)!.time >= sample.time) continue;
    if (samples.length > 1 && samples.at(-2)!.time > sample.time - STEP_S) samples.pop();
    samples.push(sample);
  }
  while (samples[0].time < now.time - SHOWN_S) samples.shift();
}

export function Usage({ sandbox, samples }: { sandbox: Sandbox; samples: Sample[] }) {
  const { cpuMillicores, memoryBytes, diskBytes } = sandbox.spec?.limits ?? {};
  const end = samples.at(-1)?.time ?? 0;
  const start = Math.min(samples[0]?.time ?? 0, end - SHOWN_S_MIN);
  const loads = samples.slice(1).map((each, index): [number, number] => {
    const before = samples[index];
    return [each.time, Math.max(0, (each.cpuTime - before.cpuTime) / (each.time - before.time)) * 1000];
  });
  return (
    <section aria-label="Usage">
      <div class="graphs">
        <Graph title="CPU" points={loads} start={start} limit={cpuMillicores ?? 0} format={cores} />
        <Graph
          title="Memory" points={samples.map((each) => [each.time, each.memory])} start={start}
          limit={memoryBytes ?? 0} format={bytes}
        />
        <Graph
          title="Disk" points={samples.map((each) => [each.time, each.disk])} start={start}
          limit={diskBytes ?? 0} format={bytes}
        />
      </div>
      <small>The last {duration(end - start)}</small>
    </section>
  );
}
