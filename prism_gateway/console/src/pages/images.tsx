// The images that the nodes have.
import { useState } from "preact/hooks";
import { getAll, encodeSegment, remove } from "../api";
import { useList } from "../cluster";
import { bytes, shortImage } from "../format";
import { CreateSandbox } from "../sandbox/create";
import { useRole } from "../roles";
import { ReplicaWarning, Dialog, Empty, Heading, Incomplete, Loading, Menu, Problem, type Redundancy } from "../ui";
import { ImageData } from "./image_data";
import { describeFailures, ImportImage, type NodeFailure, PullImage } from "./new_image";

interface Image {
  digest: string;
  references?: string[];
  sharedReferences?: string[];
  sizeBytes?: number;
  copies?: { nodeName: string; inUse?: boolean }[];
  redundancy?: Redundancy;
}

const pathOf = (reference: string): string => `/v1/images/${reference.split("/").map(encodeSegment).join("/")}`;

export function ImagesPage() {
  const mayUse = useRole("USER");
  const mayRemove = useRole("ADMIN");
  const isOperator = useRole("OPERATOR");
  const [open, setOpen] = useState<{ kind: "pull" | "import" | "create" | "remove"; image: string; shared?: boolean }>();
  const { data, error, reload } = useList(
    "images", (signal) => getAll<{ images?: Image[]; failures?: NodeFailure[] }>("/v1/images", "images", signal),
  );
  const close = () => setOpen(undefined);
  return (
    <>
      <Heading title="Images">
        {mayUse && (
          <>
            <button type="button" onClick={() => setOpen({ kind: "import", image: "" })}>Import a file</button>
            <button type="button" class="primary" onClick={() => setOpen({ kind: "pull", image: "" })}>Pull an image</button>
          </>
        )}
      </Heading>
      {data?.failures?.map((each) => (
        <p key={each.nodeName} class="problem">The pulled images of {each.nodeName} are missing here: {each.message}</p>
      ))}
      {error && <Problem error={error} retry={reload} />}
      {!data && !error && <Loading />}
      {data && !data.images?.length && (
        <Empty title="No node has an image yet" line="prismctl image pull python:3.12-slim">
          <p>A node pulls the image of a new sandbox automatically. If you pull it in advance, the first sandbox starts sooner.</p>
        </Empty>
      )}
      {data?.images && data.images.length > 0 && (
        <table class="list">
          <thead><tr><th>Image</th><th>Size</th><th class="wide">Nodes</th><th><span class="hidden">Actions</span></th></tr></thead>
          <tbody>
            {data.images.flatMap((image) => (image.references?.length ? image.references : [image.digest]).map((name) => {
              const isShared = image.sharedReferences?.includes(name);
              return (
                <tr key={name}>
                  <td>
                    <span class="mono" title={image.digest}>{shortImage(name)}</span>
                    {isShared && <span class="label">for all projects</span>}
                  </td>
                  <td>{bytes(image.sizeBytes)}</td>
                  <td class="wide">
                    {image.copies?.map((copy) => copy.nodeName).join(", ")}
                    {image.copies?.some((copy) => copy.inUse) && <span class="label">in use</span>}
                    <ReplicaWarning of={image.redundancy} />
                  </td>
                  <td class="end">
                    {mayUse && (
                      <Menu label={`Actions for ${shortImage(name)}`}>
                        <button type="button" onClick={() => setOpen({ kind: "create", image: shortImage(name) })}>New sandbox…</button>
                        {(isShared ? isOperator : mayRemove) && (
                          <button type="button" class="danger" onClick={() => setOpen({ kind: "remove", image: name, shared: isShared })}>Remove…</button>
                        )}
                      </Menu>
                    )}
                  </td>
                </tr>
              );
            }))}
          </tbody>
        </table>
      )}
      <Incomplete list={data} command="prismctl image ls" />
      {isOperator && <ImageData />}
      {open?.kind === "create" && <CreateSandbox image={open.image} onClose={close} />}
      {open?.kind === "pull" && <PullImage onClose={close} onDone={reload} />}
      {open?.kind === "import" && <ImportImage onClose={close} onDone={reload} />}
      {open?.kind === "remove" && (
        <Dialog
          title={`Remove ${shortImage(open.image)}?`} action="Remove" isDangerous onClose={close}
          onSubmit={async () => {
            const { failures = [] } = await remove<{ failures?: NodeFailure[] }>(pathOf(open.image), { shared: open.shared });
            if (failures.length) throw new Error(describeFailures(failures));
            reload();
          }}
        >
          <p>It is removed from all nodes. If it comes from a registry, a new sandbox would pull it again.</p>
        </Dialog>
      )}
    </>
  );
}
