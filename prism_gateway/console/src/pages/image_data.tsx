// The sources from which the nodes have downloaded image data, and how long programs have waited for it.
import { get } from "../api";
import { useNodes } from "../cluster";
import { bytes, count } from "../format";
import { useData } from "../state";

interface NodeData {
  storedBytes?: number;
  limitBytes?: number;
  receivedBytes?: Record<string, number>;
  waitTime?: string;
  failedReads?: number;
}

/** Each node needs its own request. For larger clusters, use Prometheus. */
const NODES_MAX = 50;
const TITLES: Record<string, string> = {
  registry: "Registries", neighbour: "Other nodes", leader: "Through the leader", region: "Other regions",
};

export function ImageData() {
  const ready = (useNodes().data ?? []).filter((node) => node.state === "NODE_STATE_READY");
  const nodes = ready.slice(0, NODES_MAX);
  const { data: rows, reload } = useData(
    (signal) => Promise.all(nodes.map(async ({ id, name }) => {
      const answer = await get<{ data?: NodeData }>(`/v1/nodes/${id}/resources`, {}, signal).catch(() => undefined);
      return { name, data: answer?.data };
    })),
    nodes.map((node) => node.id).join(),
  );
  if (!rows?.length) return null;
  const sources = [...new Set(["registry", "neighbour", ...rows.flatMap((row) => Object.keys(row.data?.receivedBytes ?? {}))])];
  return (
    <section aria-label="Data on the nodes">
      <h2>Data on the nodes</h2>
      <table class="list">
        <thead>
          <tr>
            <th>Node</th><th>Stored</th>
            {sources.map((source) => <th key={source} class="wide">{TITLES[source] ?? source}</th>)}
            <th>Programs waited</th>
          </tr>
        </thead>
        <tbody>
          {rows.map(({ name, data }) => (
            <tr key={name}>
              <td>{name}</td>
              {data ? (
                <>
                  <td>{bytes(data.storedBytes)} of {bytes(data.limitBytes)}</td>
                  {sources.map((source) => <td key={source} class="wide">{bytes(data.receivedBytes?.[source])}</td>)}
                  <td>
                    {parseFloat(data.waitTime ?? "0").toFixed(1)} s
                    {!!data.failedReads && <p class="note">Failed reads: {count(data.failedReads)}</p>}
                  </td>
                </>
              ) : <td colSpan={sources.length + 2}>The node does not answer.</td>}
            </tr>
          ))}
        </tbody>
      </table>
      <p class="machine">
        Downloaded bytes by source, and waiting time, since prism-agent started on each node.
        {ready.length > nodes.length && ` These are ${nodes.length} of ${count(ready.length)} nodes.`}{" "}
        <button type="button" onClick={reload}>Refresh</button>
      </p>
    </section>
  );
}
