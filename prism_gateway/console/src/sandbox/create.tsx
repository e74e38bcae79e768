// The form for a new sandbox.
import { get, link, post } from "../api";
import { parseBytes, parseDevices, parseDuration, parsePairs, PRIORITIES } from "../format";
import { parsePublicPorts } from "../labels";
import { useData } from "../state";
import type { Sandbox, SandboxSpec } from "../types";
import { Dialog, Field } from "../ui";
import { IdleFields, readIdle } from "./idle";

/** How long a new sandbox waits for the quota of its project. */
const QUOTA_WAIT_S = 3600;

const text = (form: FormData, name: string): string => String(form.get(name) ?? "").trim();

/** Returns the spec that the form describes. Throws an Error that names the invalid value. */
export function readSpec(form: FormData): SandboxSpec {
  const spec: SandboxSpec = { image: text(form, "image") || "host", limits: {} };
  const limits = spec.limits!;
  if (text(form, "cpu")) limits.cpuMillicores = Math.round(Number(text(form, "cpu")) * 1000);
  if (text(form, "memory")) limits.memoryBytes = parseBytes(text(form, "memory"));
  if (text(form, "disk")) limits.diskBytes = parseBytes(text(form, "disk"));
  spec.ttl = parseDuration(text(form, "ttl"));
  Object.assign(spec, readIdle(form));
  spec.labels = { ...parsePairs(text(form, "labels")), ...parsePublicPorts(text(form, "ports")) };
  spec.env = parsePairs(text(form, "env"), /\n/);
  const names = text(form, "names").split(/[\s,]+/).filter(Boolean);
  if (names.length) spec.network = { mode: "NETWORK_MODE_EGRESS", allowDns: names.map((name) => ({ name })) };
  spec.priority = PRIORITIES[text(form, "priority")];
  spec.devices = parseDevices(text(form, "devices"));
  if (form.get("command")) spec.startCommand = {};
  return spec;
}

export function CreateSandbox({ image, onClose }: { image?: string; onClose: () => void }) {
  const images = useData(
    (signal) => get<{ images?: { references?: string[] }[] }>("/v1/images", { pageSize: 200 }, signal),
    "images",
  );
  const references = images.data?.images?.flatMap((each) => each.references ?? []) ?? [];
  return (
    <Dialog
      title="New sandbox" action="Create" isWide onClose={onClose}
      onSubmit={async (form, signal) => {
        const waitForQuota = form.get("wait") !== null;
        const body = { name: text(form, "name"), spec: readSpec(form), waitForQuota };
        const sandbox = await post<Sandbox>("/v1/sandboxes", body, signal, waitForQuota ? QUOTA_WAIT_S : undefined);
        if (!signal.aborted) location.hash = link(`sandboxes/${sandbox.id}`);
      }}
    >
      <div class="grid">
        <Field label="Name" hint="If empty, Prism chooses one.">
          {(id) => <input id={id} name="name" maxLength={63} autocomplete="off" autofocus />}
        </Field>
        <Field label="Image" hint="“host” has the programs of the node, and starts at once.">
          {(id) => (
            <>
              <input id={id} name="image" list="images" defaultValue={image ?? "host"} spellcheck={false} />
              <datalist id="images">
                {["host", ...references].map((each) => <option key={each} value={each} />)}
              </datalist>
            </>
          )}
        </Field>
        <Field label="CPU cores">
          {(id) => <input id={id} name="cpu" type="number" min="0.01" max="256" step="any" placeholder="1" />}
        </Field>
        <Field label="Memory">{(id) => <input id={id} name="memory" placeholder="2 GiB" />}</Field>
        <Field label="Disk">{(id) => <input id={id} name="disk" placeholder="10 GiB" />}</Field>
        <Field label="Delete after">{(id) => <input id={id} name="ttl" placeholder="never, or 2 h" />}</Field>
      </div>
      <details class="more">
        <summary>More settings</summary>
        <div class="grid">
          <Field label="Priority" hint="In a full cluster, it preempts sandboxes with a lower priority.">
            {(id) => (
              <select id={id} name="priority">
                {Object.keys(PRIORITIES).map((each) => <option key={each} selected={each === "normal"}>{each}</option>)}
              </select>
            )}
          </Field>
          <Field label="Devices" hint="GPUs and other devices for its exclusive use.">
            {(id) => <input id={id} name="devices" placeholder="none, or nvidia.com/gpu=1" spellcheck={false} />}
          </Field>
          <IdleFields />
          <Field label="Names on the internet" hint="It can connect to these hosts; * allows all. If empty, it has no network.">
            {(id) => <input id={id} name="names" placeholder="pypi.org, *.example.org" spellcheck={false} />}
          </Field>
          <Field label="Public ports" hint="Everybody can open these. For other ports you create links.">
            {(id) => <input id={id} name="ports" placeholder="none, or 8000" />}
          </Field>
          <Field label="Labels">{(id) => <textarea id={id} name="labels" rows={2} placeholder="team=web" />}</Field>
          <Field label="Environment variables" hint="One in each line.">
            {(id) => <textarea id={id} name="env" rows={2} placeholder="DEBUG=1" />}
          </Field>
        </div>
        <label class="check">
          <input type="checkbox" name="command" /> Start the image's own command, as docker run does
        </label>
        <label class="check">
          <input type="checkbox" name="wait" /> If the project's quota is used up, wait up to an hour
        </label>
      </details>
    </Dialog>
  );
}
