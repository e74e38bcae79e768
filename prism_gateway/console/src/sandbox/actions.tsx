// The actions for a sandbox: the buttons, and the dialogs that they open.
import { useState } from "preact/hooks";
import { address, chosenRegion, inRegion, link, encodeSegment, post, remove, request } from "../api";
import { attempt, notify } from "../notices";
import { copiedLabels } from "../labels";
import type { Sandbox, SandboxSpec } from "../types";
import { Dialog, Field, Menu } from "../ui";
import { IdleFields, readIdle } from "./idle";
import { SnapshotChoice } from "./snapshot_choice";

const NAME = "[a-z0-9]([a-z0-9\\-]{0,61}[a-z0-9])?";
const NAME_HINT = "a-z, 0-9 and “-”. If empty, Prism chooses one.";
const SHARE = "Share the volumes of the original";

type Open = "delete" | "snapshot" | "restore" | "fork" | "idle";

const sandboxPath = (sandbox: Sandbox): string => `/v1/sandboxes/${encodeSegment(sandbox.id)}`;

/** Shows the actions that the sandbox's state allows. `isShort` puts all of them into a menu. */
export function SandboxActions({ sandbox, isShort, onChange = () => {} }: {
  sandbox: Sandbox;
  isShort?: boolean;
  onChange?: (sandbox: Sandbox) => void;
}) {
  const [open, setOpen] = useState<Open>();
  const state = sandbox.state.replace("SANDBOX_STATE_", "");
  const call = (verb: string, body = {}) => attempt(async () => onChange(await post(`${sandboxPath(sandbox)}:${verb}`, body)));
  const canSave = sandbox.canSaveMemory && ["READY", "PAUSED"].includes(state);
  const isGone = ["DELETING", "DELETED"].includes(state);
  const hasDisk = ["READY", "PAUSED", "SAVED", "STOPPED"].includes(state);
  const first = (
    <>
      {state === "READY" && <button type="button" onClick={() => call("pause")}>Pause</button>}
      {["PAUSED", "SAVED"].includes(state) && <button type="button" onClick={() => call("resume")}>Resume</button>}
      {["READY", "QUEUED"].includes(state) && <button type="button" onClick={() => call("stop")}>Stop</button>}
      {state === "STOPPED" && <button type="button" onClick={() => call("start")}>Start</button>}
    </>
  );
  const others = (
    <>
      {canSave && <button type="button" onClick={() => call("pause", { toDisk: true })}>Pause to disk</button>}
      {hasDisk && <button type="button" onClick={() => setOpen("snapshot")}>Save a snapshot…</button>}
      {hasDisk && <button type="button" onClick={() => setOpen("restore")}>Restore a snapshot…</button>}
      {hasDisk && <button type="button" onClick={() => setOpen("fork")}>Fork…</button>}
      {state !== "FAILED" && <button type="button" onClick={() => setOpen("idle")}>Change the idle timeout…</button>}
      <button type="button" class="danger" onClick={() => setOpen("delete")}>Delete…</button>
    </>
  );
  const close = () => setOpen(undefined);
  return (
    <>
      {!isShort && first}
      {!isGone && <Menu label={`Actions for ${sandbox.name}`}>{isShort && first}{others}</Menu>}
      {open === "delete" && (
        <Dialog
          title={`Delete ${sandbox.name}?`} action="Delete" isDangerous onClose={close}
          onSubmit={async (_, signal) => {
            await remove(sandboxPath(sandbox));
            if (!isShort && !signal.aborted) location.hash = link("sandboxes");
          }}
        >
          <p>Its programs end, and its files are removed. A snapshot would keep the files.</p>
        </Dialog>
      )}
      {open === "snapshot" && <Snapshot sandbox={sandbox} onClose={close} />}
      {open === "restore" && (
        <Dialog
          title={`Restore ${sandbox.name}?`} action="Restore" isDangerous onClose={close}
          onSubmit={async (form) => {
            const restored = await post<Sandbox>(`${sandboxPath(sandbox)}:restore`, { snapshot: form.get("snapshot") });
            onChange(restored);
            notify(`${sandbox.name} is restored.`);
          }}
        >
          <p>Its programs end, and the files of the snapshot replace all its files. Volumes stay as they are.</p>
          <SnapshotChoice sandbox={sandbox} />
        </Dialog>
      )}
      {open === "idle" && (
        <Dialog
          title={`When ${sandbox.name} is idle`} action="Save" onClose={close}
          onSubmit={async (form) => {
            const response = await request("PATCH", address(sandboxPath(sandbox)), { idleTimeout: "0s", ...readIdle(form) });
            onChange(await response.json());
          }}
        >
          <IdleFields spec={sandbox.spec} />
        </Dialog>
      )}
      {open === "fork" && <Fork sandbox={sandbox} onClose={close} />}
    </>
  );
}

/**
 * Creates a sandbox with the spec of a snapshot, by the rules of `inherit` in prism_contract/specs.py. It inherits
 * neither the original's public ports nor its node, which may be gone.
 */
export async function createCopy(spec: SandboxSpec, name: string, sharesVolumes = false): Promise<Sandbox> {
  if (!sharesVolumes) refuseWritableVolumes(spec.volumes);
  const { onNodeLoss, unprotectedReason, ...kept } = spec;
  const copied = {
    ...kept,
    labels: copiedLabels(spec.labels),
    nodeSelector: { ...spec.nodeSelector, "prism/node": undefined },
    defaultOnNodeLoss: onNodeLoss === "ON_NODE_LOSS_LOST" ? undefined : onNodeLoss,
  };
  const body = { name, spec: copied };
  return (await request("POST", address("/v1/sandboxes", inRegion(chosenRegion())), body)).json();
}

/** Volumes are not copied, so the user must agree before a copy can change the original's files. */
function refuseWritableVolumes(volumes: SandboxSpec["volumes"]): void {
  const written = volumes?.find((mount) => !mount.readOnly);
  if (written) throw new Error(`The copy would write to the original's volume ${written.name}. Choose “${SHARE}” to allow this.`);
}

export function ShareVolumes() {
  return <label class="check"><input type="checkbox" name="share" /> {SHARE}</label>;
}

function Snapshot({ sandbox, onClose }: { sandbox: Sandbox; onClose: () => void }) {
  return (
    <Dialog
      title={`Save a snapshot of ${sandbox.name}`} action="Save" onClose={onClose}
      onSubmit={async (form) => {
        const saved = await post<{ name: string }>("/v1/snapshots", { sandbox: sandbox.id, name: form.get("name") });
        notify(`The snapshot ${saved.name} is saved.`);
      }}
    >
      <p>A snapshot keeps all files. New sandboxes can start from it.</p>
      <Field label="Name" hint={NAME_HINT}>
        {(id) => <input id={id} name="name" pattern={NAME} autocomplete="off" />}
      </Field>
    </Dialog>
  );
}

function Fork({ sandbox, onClose }: { sandbox: Sandbox; onClose: () => void }) {
  const volumes = sandbox.spec?.volumes;
  return (
    <Dialog
      title={`Fork ${sandbox.name}`} action="Fork" onClose={onClose}
      onSubmit={async (form, signal) => {
        if (!form.has("share")) refuseWritableVolumes(volumes);
        const { sandboxes: [copy] } = await post<{ sandboxes: [Sandbox] }>(
          `${sandboxPath(sandbox)}:fork`, { name: form.get("name"), spec: form.has("share") ? { volumes } : undefined },
        );
        if (!signal.aborted) location.hash = link(`sandboxes/${copy.id}`);
      }}
    >
      <p>The new sandbox has a copy of all files. Running programs are copied only if they can be saved.</p>
      <Field label="Name of the new sandbox" hint={NAME_HINT}>
        {(id) => <input id={id} name="name" pattern={NAME} autocomplete="off" />}
      </Field>
      {volumes?.some((mount) => !mount.readOnly) && <ShareVolumes />}
    </Dialog>
  );
}
