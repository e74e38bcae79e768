// Saved disks of sandboxes.
import { useState } from "preact/hooks";
import { get, getAll, link, encodeSegment, remove } from "../api";
import { useList } from "../cluster";
import { ago, bytes, dateTime, until } from "../format";
import { useRole } from "../roles";
import { createCopy, ShareVolumes } from "../sandbox/actions";
import { Changes } from "../sandbox/changes";
import type { Route } from "../state";
import type { SandboxSpec } from "../types";
import { ReplicaWarning, Dialog, Empty, Field, Heading, Incomplete, Loading, Menu, Problem, type Redundancy } from "../ui";

interface Snapshot {
  id: string;
  name: string;
  image?: string;
  dataBytes?: number;
  memoryFormat?: string;
  sandboxName?: string;
  createTime?: string;
  expireTime?: string;
  copies?: { nodeName: string }[];
  redundancy?: Redundancy;
}

export function SnapshotsPage({ route }: { route: Route }) {
  const [, name] = route.path;
  if (!name) return <Snapshots />;
  return (
    <>
      <p class="crumbs"><a href={link("snapshots")}>Snapshots</a></p>
      <Heading title={`Changes in ${name}`} />
      <Changes key={name} of={{ snapshot: name }} start="its image" />
    </>
  );
}

function Snapshots() {
  const mayUse = useRole("USER");
  const [open, setOpen] = useState<{ isRemoval: boolean; name: string }>();
  const { data, error, reload } = useList(
    "images", // Snapshots share the change counter of images.
    (signal) => getAll<{ snapshots?: Snapshot[] }>("/v1/snapshots", "snapshots", signal),
  );
  const close = () => setOpen(undefined);
  return (
    <>
      <Heading title="Snapshots" />
      {error && <Problem error={error} retry={reload} />}
      {!data && !error && <Loading />}
      {data && !data.snapshots?.length && (
        <Empty title="There are no snapshots yet" line="prismctl sandbox snapshot web --name prepared">
          <p>A snapshot keeps the files of a sandbox. New sandboxes start from it, already prepared.</p>
          {mayUse && <p>To save one, open the menu of a sandbox.</p>}
        </Empty>
      )}
      {data?.snapshots && data.snapshots.length > 0 && (
        <table class="list">
          <thead><tr><th>Name</th><th class="wide">Sandbox</th><th class="wide">Image</th><th>Data</th><th class="wide">Nodes</th><th>Saved</th><th><span class="hidden">Actions</span></th></tr></thead>
          <tbody>
            {data.snapshots.map((each) => (
              <tr key={each.id}>
                <td>{mayUse ? <a href={link(`snapshots/${each.name}`)}>{each.name}</a> : each.name}{each.expireTime && <span class="label">removed {until(each.expireTime)}</span>}</td>
                <td class="wide">{each.sandboxName}</td>
                <td class="wide mono">{each.image}</td>
                <td>{bytes(each.dataBytes)}{each.memoryFormat && <span class="label">with programs</span>}</td>
                <td class="wide">
                  {each.copies?.map((copy) => copy.nodeName).join(", ")}
                  <ReplicaWarning of={each.redundancy} />
                  {each.redundancy?.inObjectStore && <span class="label">in the object store</span>}
                </td>
                <td title={dateTime(each.createTime)}>{ago(each.createTime)}</td>
                <td class="end">
                  {mayUse && (
                    <Menu label={`Actions for ${each.name}`}>
                      <button type="button" onClick={() => setOpen({ isRemoval: false, name: each.name })}>New sandbox…</button>
                      <button type="button" class="danger" onClick={() => setOpen({ isRemoval: true, name: each.name })}>Delete…</button>
                    </Menu>
                  )}
                </td>
              </tr>
            ))}
          </tbody>
        </table>
      )}
      <Incomplete list={data} command="prismctl snapshot ls" />
      {open && (open.isRemoval ? (
        <Dialog
          title={`Delete the snapshot ${open.name}?`} action="Delete" isDangerous onClose={close}
          onSubmit={async () => {
            await remove(`/v1/snapshots/${encodeSegment(open.name)}`);
            reload();
          }}
        >
          <p>Sandboxes that have started from it are not affected.</p>
        </Dialog>
      ) : (
        <Dialog
          title={`New sandbox from ${open.name}`} action="Create" onClose={close}
          onSubmit={async (form, signal) => {
            const { spec } = await get<{ spec: SandboxSpec }>(`/v1/snapshots/${encodeSegment(open.name)}`);
            const sandbox = await createCopy(spec, String(form.get("name")), form.has("share"));
            if (!signal.aborted) location.hash = link(`sandboxes/${sandbox.id}`);
          }}
        >
          <Field label="Name" hint="If empty, Prism chooses one.">
            {(id) => <input id={id} name="name" maxLength={63} autocomplete="off" autofocus />}
          </Field>
          <ShareVolumes />
        </Dialog>
      ))}
    </>
  );
}
