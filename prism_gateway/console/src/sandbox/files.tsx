// The files of a sandbox: browse, upload and download them, and edit small ones.
import { useEffect, useRef, useState } from "preact/hooks";
import { address, fullName, get, link, encodeSegment, post, remove } from "../api";
import { ago, bytes, dateTime, escapeControls, quote } from "../format";
import { attempt } from "../notices";
import { toApiError, useClock, useData, useRoute } from "../state";
import type { FileInfo, Sandbox } from "../types";
import { copyText, Dialog, Empty, Field, Loading, Menu, Problem } from "../ui";
import { Editor, EDITABLE_BYTES_MAX } from "./editor";
import { useWatch } from "../watch";
import { NotRunning } from "./not_running";
import { send, upload } from "./uploads";

const FIRST_DIRECTORY = "/workspace";

const join = (directory: string, name: string): string => `${directory === "/" ? "" : directory}/${name}`;
const nameOf = (path: string): string => path.slice(path.lastIndexOf("/") + 1);

/** Throws an Error if a path exists. Writing or moving a file to it would replace it without a question. */
async function checkUnused(base: string, path: string): Promise<void> {
  try {
    await get(`${base}:stat`, { path });
  } catch (error) {
    if (toApiError(error).status === 404) return;
    throw error;
  }
  throw new Error(`${path} exists already. Choose another name.`);
}

/** As in Linux. */
const LINKS_MAX = 40;

/** Returns the file that a symbolic link leads to, or else the file itself. */
async function followLinks(base: string, start: FileInfo): Promise<FileInfo> {
  let file = start;
  for (let count = 0; file.linkTarget; count++) {
    if (count === LINKS_MAX) throw new Error(`${escapeControls(start.path)}: its links form a loop.`);
    const directory = file.linkTarget.startsWith("/") ? "" : file.path.slice(0, file.path.lastIndexOf("/") + 1);
    const path = directory + file.linkTarget;
    file = { ...(await get<FileInfo>(`${base}:stat`, { path })), path };
  }
  return file;
}

interface NamePrompt {
  title: string;
  action: string;
  name?: string;
  run: (name: string) => Promise<unknown>;
}

export function Files({ sandbox }: { sandbox: Sandbox }) {
  if (["SANDBOX_STATE_READY", "SANDBOX_STATE_PAUSED"].includes(sandbox.state)) return <Directory sandbox={sandbox} />;
  return (
    <NotRunning sandbox={sandbox} title="Files need a running sandbox">
      {["SANDBOX_STATE_STOPPED", "SANDBOX_STATE_QUEUED"].includes(sandbox.state) && (
        <a href={archiveOf(sandbox, FIRST_DIRECTORY)} download={`${sandbox.name}.tar`}>Download {FIRST_DIRECTORY} as tar</a>
      )}
    </NotRunning>
  );
}

const archiveOf = (sandbox: Sandbox, path: string): string => address(`/v1/sandboxes/${encodeSegment(sandbox.id)}/archive`, { path });

function Directory({ sandbox }: { sandbox: Sandbox }) {
  const base = `/v1/sandboxes/${encodeSegment(sandbox.id)}/files`;
  // The directory is in the URL, so that the Back button and a reload work as expected.
  const route = useRoute();
  const directory = route.query.get("path") || FIRST_DIRECTORY;
  const setDirectory = (path: string) => {
    location.hash = link(`sandboxes/${route.path[1]}/files`, { path });
  };
  const [edited, setEdited] = useState<string>();
  const [namePrompt, setNamePrompt] = useState<NamePrompt>();
  const [removed, setRemoved] = useState<FileInfo>();
  const [isDropTarget, setDropTarget] = useState(false);
  const { data, error, reload } = useData(
    async (signal) => {
      const { files = [] } = await get<{ files?: FileInfo[] }>(`${base}:list`, { path: directory }, signal);
      return files.sort((a, b) => Number(isDirectory(b)) - Number(isDirectory(a)));
    },
    directory,
  );
  useClock(5000);
  const [isStale, setStale] = useState(false);
  useWatch<{ events?: object[] }>(directory, {
    path: `${base}:watch`,
    query: () => ({ path: directory }),
    onMessages: (messages, isNew) => (isNew || messages.some((each) => each.events?.length)) && setStale(true),
  });
  // A reload cancels the request before it, so wait for its answer. Otherwise a busy directory would never be listed.
  const answer = error ?? data;
  const replaced = useRef<typeof answer>(undefined);
  useEffect(() => {
    if (!isStale || !answer || answer === replaced.current) return;
    replaced.current = answer;
    setStale(false);
    reload();
  }, [isStale, answer]);
  const uploadAll = (files: Iterable<File>) => {
    for (const file of files) upload(file, base, sandbox.name, join(directory, file.name));
  };
  const open = (file: FileInfo) => attempt(async () => {
    const target = await followLinks(base, file);
    if (isDirectory(target)) setDirectory(file.path);
    else if (isEditable(target)) setEdited(file.path);
    else if (target.type !== "FILE_TYPE_REGULAR") throw new Error(`${escapeControls(target.path)} is not a file or a directory.`);
    else Object.assign(document.createElement("a"), { href: address(base, { path: file.path }), download: nameOf(file.path) }).click();
  });
  // The sandbox chooses the names of its directories, and the user runs the command on their own machine.
  const target = escapeControls(quote(`${fullName(sandbox)}:${join(directory, "")}`));
  const names = directory.split("/").filter(Boolean);
  return (
    <section
      class={`files ${isDropTarget ? "target" : ""}`}
      onDragOver={(event) => {
        event.preventDefault();
        setDropTarget(true);
      }}
      onDragLeave={() => setDropTarget(false)}
      onDrop={(event) => {
        event.preventDefault();
        setDropTarget(false);
        uploadAll(event.dataTransfer?.files ?? []);
      }}
    >
      <div class="filters">
        <nav class="path" aria-label="Directory">
          <button type="button" class="plain" onClick={() => setDirectory("/")}>/</button>
          {names.map((name, index) => (
            <button
              type="button" class="plain" key={index}
              onClick={() => setDirectory(`/${names.slice(0, index + 1).join("/")}`)}
            >{escapeControls(name)}</button>
          ))}
        </nav>
        <label class="button">
          Upload
          <input
            type="file" multiple class="hidden"
            onChange={(event) => {
              uploadAll(event.currentTarget.files ?? []);
              event.currentTarget.value = "";
            }}
          />
        </label>
        <Menu label="More actions">
          <button type="button" onClick={() => setNamePrompt({
            title: "New file", action: "Create",
            run: async (name) => {
              const path = join(directory, name);
              await checkUnused(base, path);
              await send("PUT", address(base, { path, ifMissing: true }), new File([], name), () => {});
              setEdited(path);
            },
          })}>New file…</button>
          <button type="button" onClick={() => setNamePrompt({
            title: "New directory", action: "Create",
            run: (name) => post(`${base}:makeDirectory`, { path: join(directory, name) }),
          })}>New directory…</button>
          <a href={archiveOf(sandbox, directory)} download={`${sandbox.name}.tar`}>
            Download all as tar
          </a>
        </Menu>
      </div>
      {error && <Problem error={error} retry={reload} />}
      {!data && !error && <Loading />}
      {data?.length === 0 && (
        <Empty title="This directory is empty" line={`prismctl cp ./file ${target}`}>
          <p>Drop files here, or choose Upload.</p>
        </Empty>
      )}
      {data && data.length > 0 && (
        <table class="list">
          <thead><tr><th>Name</th><th>Size</th><th class="wide">Changed</th><th><span class="hidden">Actions</span></th></tr></thead>
          <tbody>
            {data.map((file) => (
              <Row
                key={file.path} file={file} link={address(base, { path: file.path })}
                onOpen={() => open(file)}
                onRename={() => setNamePrompt({
                  title: `Rename ${escapeControls(nameOf(file.path))}`, action: "Rename", name: nameOf(file.path),
                  run: async (name) => {
                    if (name === nameOf(file.path)) return;
                    const targetPath = join(directory, name);
                    await checkUnused(base, targetPath);
                    await post(`${base}:move`, { sourcePath: file.path, targetPath });
                  },
                })}
                onRemove={() => setRemoved(file)}
              />
            ))}
          </tbody>
        </table>
      )}
      {edited && <Editor link={address(base, { path: edited })} path={edited} onClose={() => {
        setEdited(undefined);
        reload();
      }} />}
      {namePrompt && (
        <Dialog
          title={namePrompt.title} action={namePrompt.action} onClose={() => setNamePrompt(undefined)}
          onSubmit={async (form) => {
            await namePrompt.run(String(form.get("name")));
            reload();
          }}
        >
          <Field label="Name">
            {(id) => <input id={id} name="name" required defaultValue={namePrompt.name} autocomplete="off" autofocus />}
          </Field>
        </Dialog>
      )}
      {removed && (
        <Dialog
          title={`Delete ${escapeControls(nameOf(removed.path))}?`} action="Delete" isDangerous onClose={() => setRemoved(undefined)}
          onSubmit={async () => {
            await remove(base, { path: removed.path, recursive: isDirectory(removed) });
            reload();
          }}
        >
          {isDirectory(removed) && <p>Everything in this directory is deleted too.</p>}
        </Dialog>
      )}
    </section>
  );
}

const isDirectory = (file: FileInfo): boolean => file.type === "FILE_TYPE_DIRECTORY";
const isEditable = (file: FileInfo): boolean => file.type === "FILE_TYPE_REGULAR" && (file.sizeBytes ?? 0) <= EDITABLE_BYTES_MAX;

function Row(props: { file: FileInfo; link: string; onOpen: () => void; onRename: () => void; onRemove: () => void }) {
  const { file, link } = props;
  const name = escapeControls(nameOf(file.path));
  const size = file.sizeBytes ?? 0;
  const isFile = file.type === "FILE_TYPE_REGULAR";
  const opens = isDirectory(file) || isEditable(file) || !!file.linkTarget;
  return (
    <tr>
      <td class={isDirectory(file) ? "directory" : "file"}>
        {opens ? <button type="button" class="link" onClick={props.onOpen}>{name}</button>
          : isFile ? <a href={link} download={name}>{name}</a>
            : <span>{name}</span>}
        {file.linkTarget && ` → ${escapeControls(file.linkTarget)}`}
      </td>
      <td>{isFile ? bytes(size) : ""}</td>
      <td class="wide" title={dateTime(file.modifyTime)}>{ago(file.modifyTime)}</td>
      <td class="end">
        <Menu label={`Actions for ${name}`}>
          {isFile && <a href={link} download={name}>Download</a>}
          <button type="button" onClick={() => attempt(() => copyText(file.path))}>Copy the path</button>
          <button type="button" onClick={props.onRename}>Rename…</button>
          <button type="button" class="danger" onClick={props.onRemove}>Delete…</button>
        </Menu>
      </td>
    </tr>
  );
}
