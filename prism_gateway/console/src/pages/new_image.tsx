// Dialogs that store an image on the nodes: from a registry, or from a file.
import { useState } from "preact/hooks";
import { address, stream } from "../api";
import { bytes, shortImage } from "../format";
import { notify } from "../notices";
import { send } from "../sandbox/uploads";
import { useRole } from "../roles";
import { Dialog, Field, Meter } from "../ui";

export interface NodeFailure {
  nodeName?: string;
  message?: string;
}

interface Progress {
  nodeName?: string;
  doneBytes?: number;
  totalBytes?: number;
  image?: object;
  failure?: NodeFailure;
}

interface Props {
  onClose: () => void;
  onDone: () => void;
}

/** Names each reason once, after the nodes that have it. */
export function describeFailures(failures: NodeFailure[]): string {
  const nodesWith = (message?: string) => failures.filter((each) => each.message === message).map((each) => each.nodeName).sort();
  const messages = new Set(failures.map((each) => each.message));
  return [...messages].map((message) => `On ${nodesWith(message).join(", ")}: ${message}`).join("; ");
}

/** Lets operators store an image for everybody. */
function Shared() {
  const isOperator = useRole("OPERATOR");
  if (!isOperator) return null;
  return <label class="check"><input type="checkbox" name="shared" /> Let all projects use it</label>;
}

function describeProgress({ doneBytes, totalBytes, image, failure }: Progress): string {
  if (failure) return "failed";
  if (image) return "done";
  return totalBytes ? `${bytes(doneBytes)} of ${bytes(totalBytes)}` : "starting";
}

export function PullImage({ onClose, onDone }: Props) {
  const [nodes, setNodes] = useState<Record<string, Progress>>({});
  return (
    <Dialog
      title="Pull an image" action="Pull" onClose={onClose}
      onSubmit={async (form) => {
        const image = String(form.get("image")).trim();
        const body = { image, allNodes: form.get("all") !== null, shared: form.get("shared") !== null };
        const failures: NodeFailure[] = [];
        setNodes({});
        await stream<Progress>("/v1/images:pull", body, (progress) => {
          if (progress.failure) failures.push({ ...progress.failure, nodeName: progress.failure.nodeName || progress.nodeName });
          setNodes((old) => ({ ...old, [progress.nodeName ?? ""]: progress }));
        });
        onDone();
        if (failures.length) throw new Error(describeFailures(failures));
        notify(`${image} is ready to use.`);
      }}
    >
      <Field label="Image" hint="An image name, as for docker pull">
        {(id) => <input id={id} name="image" required placeholder="python:3.12-slim" spellcheck={false} autofocus />}
      </Field>
      <label class="check"><input type="checkbox" name="all" /> On all nodes</label>
      <Shared />
      {Object.entries(nodes).map(([name, progress]) => (
        <Meter
          key={name} label={name} used={progress.image ? 1 : progress.doneBytes ?? 0}
          total={progress.image ? 1 : progress.totalBytes ?? 0} text={describeProgress(progress)}
        />
      ))}
    </Dialog>
  );
}

export function ImportImage({ onClose, onDone }: Props) {
  const [sent, setSent] = useState<{ done: number; total: number }>();
  return (
    <Dialog
      title="Import images from a file" action="Import" onClose={onClose}
      onSubmit={async (form, signal) => {
        const file = form.get("file") as File;
        const link = address("/v1/images:import", {
          image: String(form.get("image")).trim(), shared: form.get("shared") !== null,
        });
        const answer = await send("POST", link, file, (done) => setSent({ done, total: file.size }), signal);
        const { images = [], failures = [] } = JSON.parse(answer) as {
          images?: { references?: string[] }[];
          failures?: NodeFailure[];
        };
        onDone();
        if (failures.length) throw new Error(describeFailures(failures));
        notify(`${images.flatMap((each) => each.references ?? []).map(shortImage).join(", ")}: ready to use.`);
      }}
    >
      <Field label="File" hint="The output of docker save, or an OCI layout as a tar file">
        {(id) => <input id={id} name="file" type="file" required accept=".tar,.gz,.tgz" />}
      </Field>
      <Field label="Name" hint="Only needed if the file contains no image name">
        {(id) => <input id={id} name="image" placeholder="team/app:v1" spellcheck={false} autocomplete="off" />}
      </Field>
      <Shared />
      {sent && (
        <Meter
          label="Sent" used={sent.done} total={sent.total}
          text={sent.done < sent.total ? `${bytes(sent.done)} of ${bytes(sent.total)}` : "The nodes unpack it…"}
        />
      )}
    </Dialog>
  );
}
