// Directories that outlive sandboxes.
import { useState } from "preact/hooks";
import { getAll, encodeSegment, post, remove } from "../api";
import { useList } from "../cluster";
import { ago, bytes, count, dateTime, parseBytes } from "../format";
import { useRole } from "../roles";
import { Dialog, Empty, Field, Heading, Incomplete, Loading, Menu, Problem } from "../ui";

interface Volume {
  id: string;
  name: string;
  sizeBytes?: number;
  nodeName?: string;
  createTime?: string;
  sandboxes?: string[];
  sandboxCount?: number;
}

export function VolumesPage() {
  const mayUse = useRole("USER");
  const [isCreating, setCreating] = useState(false);
  const [removed, setRemoved] = useState<Volume>();
  const { data, error, reload } = useList(
    "volumes", (signal) => getAll<{ volumes?: Volume[] }>("/v1/volumes", "volumes", signal),
  );
  return (
    <>
      <Heading title="Volumes">
        {mayUse && <button type="button" class="primary" onClick={() => setCreating(true)}>New volume</button>}
      </Heading>
      {error && <Problem error={error} retry={reload} />}
      {!data && !error && <Loading />}
      {data && !data.volumes?.length && (
        <Empty title="There are no volumes yet" line="prismctl create web --volume data:/data">
          <p>A volume is a directory that outlives sandboxes, and that several of them can share.</p>
        </Empty>
      )}
      {data?.volumes && data.volumes.length > 0 && (
        <table class="list">
          <thead><tr><th>Name</th><th>Size</th><th class="wide">Node</th><th>Used by</th><th class="wide">Created</th><th><span class="hidden">Actions</span></th></tr></thead>
          <tbody>
            {data.volumes.map((each) => (
              <tr key={each.id}>
                <td>{each.name}</td>
                <td>{bytes(each.sizeBytes)}</td>
                <td class="wide">{each.nodeName || "–"}</td>
                <td>
                  {each.sandboxes?.slice(0, 3).join(", ") || "–"}
                  {(each.sandboxCount ?? 0) > 3 && ` and ${count((each.sandboxCount ?? 0) - 3)} more`}
                </td>
                <td class="wide" title={dateTime(each.createTime)}>{ago(each.createTime)}</td>
                <td class="end">
                  {mayUse && (
                    <Menu label={`Actions for ${each.name}`}>
                      <button type="button" class="danger" onClick={() => setRemoved(each)}>Delete…</button>
                    </Menu>
                  )}
                </td>
              </tr>
            ))}
          </tbody>
        </table>
      )}
      <Incomplete list={data} command="prismctl volume ls" />
      {isCreating && (
        <Dialog
          title="New volume" action="Create" onClose={() => setCreating(false)}
          onSubmit={async (form) => {
            const size = String(form.get("size")).trim();
            await post("/v1/volumes", { name: form.get("name"), ...(size && { sizeBytes: String(parseBytes(size)) }) });
            reload();
          }}
        >
          <Field label="Name">{(id) => <input id={id} name="name" required maxLength={63} autocomplete="off" autofocus />}</Field>
          <Field label="Size">{(id) => <input id={id} name="size" placeholder="10 GiB" />}</Field>
        </Dialog>
      )}
      {removed && (
        <Dialog
          title={`Delete the volume ${removed.name}?`} action="Delete" isDangerous onClose={() => setRemoved(undefined)}
          onSubmit={async () => {
            await remove(`/v1/volumes/${encodeSegment(removed.name)}`);
            reload();
          }}
        >
          <p>Its files are deleted. This cannot be undone.</p>
        </Dialog>
      )}
    </>
  );
}
