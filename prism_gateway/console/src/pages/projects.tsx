// Projects, each with its own sandboxes and quota.
import { useState } from "preact/hooks";
import { address, getAll, encodeSegment, post, remove, request } from "../api";
import { useList } from "../cluster";
import { bytes, cores, count, exactBytes, parseBytes } from "../format";
import { useRole } from "../roles";
import type { Project } from "../types";
import { Dialog, Empty, Field, Heading, Incomplete, Loading, Menu, Problem } from "../ui";

function readQuota(form: FormData): object {
  const read = (name: string, parse: (text: string) => number = Number) => {
    const text = String(form.get(name) ?? "").trim();
    // In the API, 0 means that there is no limit.
    if (text && !parse(text)) throw new Error(`A limit cannot be ${text}. Leave the field empty for no limit.`);
    return String(text ? parse(text) : 0);
  };
  return {
    sandboxes: read("sandboxes"),
    cpuMillicores: read("cpu", (text) => Math.round(Number(text) * 1000)),
    memoryBytes: read("memory", parseBytes),
    diskBytes: read("disk", parseBytes),
    devices: read("devices"),
    volumes: read("volumes"),
    createsPerSecond: read("creates"),
  };
}

/** Returns a text such as "12 of 100", or "12" if there is no limit. */
function share(project: Project, name: keyof NonNullable<Project["usage"]>, format: (value: number) => string): string {
  const used = format((project.usage?.[name] ?? 0) + (project.usageElsewhere?.[name] ?? 0));
  const limit = project.quota?.[name];
  return limit ? `${used} of ${format(limit)}` : used;
}

export function ProjectsPage() {
  const isOperator = useRole("OPERATOR");
  const [edited, setEdited] = useState<Project | "new">();
  const [removed, setRemoved] = useState<Project>();
  const { data, error, reload } = useList(
    "projects", (signal) => getAll<{ projects?: Project[] }>("/v1/projects", "projects", signal),
  );
  const projects = data?.projects ?? [];
  const isAlone = projects.length === 1 && projects[0].name === "default";
  return (
    <>
      <Heading title="Projects">
        {isOperator && <button type="button" class="primary" onClick={() => setEdited("new")}>New project</button>}
      </Heading>
      {error && <Problem error={error} retry={reload} />}
      {!data && !error && <Loading />}
      {projects.length > 0 && (
        <table class="list">
          <thead><tr><th>Name</th><th>Sandboxes</th><th class="wide">CPU</th><th class="wide">Memory</th><th class="wide">Disk</th><th class="wide">Devices</th><th class="wide">Volumes</th><th>Weight</th><th><span class="hidden">Actions</span></th></tr></thead>
          <tbody>
            {projects.map((each) => (
              <tr key={each.name}>
                <td>{each.name}</td>
                <td>{share(each, "sandboxes", count)}</td>
                <td class="wide">{share(each, "cpuMillicores", cores)}</td>
                <td class="wide">{share(each, "memoryBytes", bytes)}</td>
                <td class="wide">{share(each, "diskBytes", bytes)}</td>
                <td class="wide">{share(each, "devices", count)}</td>
                <td class="wide">{share(each, "volumes", count)}</td>
                <td>{each.weight || 1}</td>
                <td class="end">
                  {isOperator && (
                    <Menu label={`Actions for ${each.name}`}>
                      <button type="button" onClick={() => setEdited(each)}>Change the limits…</button>
                      {each.name !== "default" && (
                        <button type="button" class="danger" onClick={() => setRemoved(each)}>Delete…</button>
                      )}
                    </Menu>
                  )}
                </td>
              </tr>
            ))}
          </tbody>
        </table>
      )}
      {projects.length > 0 && (
        <p class="machine">
          CPU, memory and disk are the sums of the limits of a project's sandboxes, not their current usage. Disk includes its volumes.
        </p>
      )}
      <Incomplete list={data} command="prismctl project ls" />
      {isAlone && isOperator && (
        <Empty title="Everybody works in one project" line="prismctl project create research --sandboxes 100">
          <p>Projects cannot see each other's sandboxes, and each can have limits.</p>
        </Empty>
      )}
      {edited && (
        <Edit project={edited === "new" ? undefined : edited} onClose={() => setEdited(undefined)} onDone={reload} />
      )}
      {removed && (
        <Dialog
          title={`Delete the project ${removed.name}?`} action="Delete" isDangerous onClose={() => setRemoved(undefined)}
          onSubmit={async (form) => {
            await remove(`/v1/projects/${encodeSegment(removed.name)}`, { delete_data: form.has("data") ? "true" : "" });
            reload();
          }}
        >
          <p>Its tokens are deleted with it. It must have no sandboxes, volumes or snapshots.</p>
          <label class="check">
            <input type="checkbox" name="data" /> Also delete its histories, saved images, recordings, secrets and registry logins
          </label>
        </Dialog>
      )}
    </>
  );
}

function Edit({ project, onClose, onDone }: { project?: Project; onClose: () => void; onDone: () => void }) {
  const { quota = {} } = project ?? {};
  const number = (value?: number) => (value ? String(value) : "");
  const size = (value?: number) => (value ? exactBytes(value) : "");
  return (
    <Dialog
      title={project ? `Limits of ${project.name}` : "New project"} action={project ? "Save" : "Create"} isWide onClose={onClose}
      onSubmit={async (form) => {
        const body = { quota: readQuota(form), weight: Number(form.get("weight") || 0) };
        if (project) await request("PATCH", address(`/v1/projects/${encodeSegment(project.name)}`), body);
        else await post("/v1/projects", { ...body, name: form.get("name") });
        onDone();
      }}
    >
      {!project && (
        <Field label="Name">{(id) => <input id={id} name="name" required maxLength={63} autocomplete="off" autofocus />}</Field>
      )}
      <div class="grid">
        <Field label="Sandboxes">
          {(id) => <input id={id} name="sandboxes" type="number" min="0" placeholder="no limit" defaultValue={number(quota.sandboxes)} />}
        </Field>
        <Field label="CPU cores">
          {(id) => (
            <input
              id={id} name="cpu" type="number" min="0" step="any" placeholder="no limit"
              defaultValue={quota.cpuMillicores ? String(quota.cpuMillicores / 1000) : ""}
            />
          )}
        </Field>
        <Field label="Memory">{(id) => <input id={id} name="memory" placeholder="no limit" defaultValue={size(quota.memoryBytes)} />}</Field>
        <Field label="Disk">{(id) => <input id={id} name="disk" placeholder="no limit" defaultValue={size(quota.diskBytes)} />}</Field>
        <Field label="Devices, such as GPUs">
          {(id) => <input id={id} name="devices" type="number" min="0" placeholder="no limit" defaultValue={number(quota.devices)} />}
        </Field>
        <Field label="Volumes">
          {(id) => <input id={id} name="volumes" type="number" min="0" placeholder="no limit" defaultValue={number(quota.volumes)} />}
        </Field>
        <Field label="New sandboxes per second">
          {(id) => <input id={id} name="creates" type="number" min="0" placeholder="no limit" defaultValue={number(quota.createsPerSecond)} />}
        </Field>
      </div>
      <Field label="Weight" hint="When the cluster is full, a project with weight 2 gets twice as much as one with 1.">
        {(id) => <input id={id} name="weight" type="number" min="1" max="1000" defaultValue={String(project?.weight || 1)} />}
      </Field>
    </Dialog>
  );
}
