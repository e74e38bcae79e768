// Links to the programs that listen on ports of a sandbox.
import { useState } from "preact/hooks";
import { address, encodeSegment, post, request } from "../api";
import { publicLabel, publicPorts } from "../labels";
import { attempt } from "../notices";
import type { Sandbox } from "../types";
import { Command, Menu } from "../ui";

/** Maximum length of a DNS label. */
const LABEL_MAX = 63;

const isLoopback = (host: string): boolean => /^(localhost$|127\.|\[::1\])/.test(host);

/** Returns the address of a port, as `prismctl sandbox url` makes it. */
export function portAddress(sandbox: Sandbox, port: number, ticket: string): string {
  const domain = document.querySelector<HTMLMetaElement>("meta[name=prism-domain]")?.content ?? "localhost";
  const name = sandbox.project ? `${sandbox.project}-${sandbox.id}` : sandbox.id;
  const label = `${port}-${name}`;
  // Without a domain, the host names of ports exist only on the gateway's own machine. With a domain, they lead to
  // a proxy, whose scheme and port a page on that machine does not know.
  const hasHosts = (domain === "localhost") === isLoopback(location.hostname);
  if (!hasHosts || label.length > LABEL_MAX) {
    return `${location.origin}/ports/${name}/${port}/${ticket && `~${ticket}/`}`;
  }
  const host = `${label}.${domain}${location.port && `:${location.port}`}`;
  return `${location.protocol}//${host}/${ticket && `?prism-ticket=${ticket}`}`;
}

/** Returns a link that lets whoever has it use a port for an hour. */
async function createLink(sandbox: Sandbox, port: number): Promise<string> {
  const path = `/v1/sandboxes/${encodeSegment(sandbox.id)}/ports/${port}:createTicket`;
  const { ticket = "" } = await post<{ ticket?: string }>(path);
  return portAddress(sandbox, port, ticket);
}

/** Opens a port in a new tab. The tab is opened first: browsers allow this only directly after a click. */
async function openPort(sandbox: Sandbox, port: number): Promise<void> {
  const tab = open("about:blank");
  const isOpen = await attempt(async () => {
    const link = await createLink(sandbox, port);
    if (!tab) throw new Error("The browser has blocked the new tab. Allow it for this page.");
    tab.opener = null;
    tab.location.replace(link);
  });
  if (!isOpen) tab?.close();
}

export function Ports({ sandbox }: { sandbox: Sandbox }) {
  const [port, setPort] = useState("");
  const [opened, setOpened] = useState<number[]>([]);
  const [link, setLink] = useState("");
  const open = publicPorts(sandbox.spec?.labels);
  const shown = [...new Set([...open, ...opened, ...(sandbox.usage?.ports ?? [])])].sort((a, b) => a - b);
  const setPublic = (each: number, isPublic: boolean) =>
    attempt(() => request("PATCH", address(`/v1/sandboxes/${encodeSegment(sandbox.id)}`), {
      labels: { [publicLabel(each)]: isPublic ? "true" : "" },
    }));
  return (
    <section>
      <h2>Ports</h2>
      <p class="quiet">
        Programs that listen on a port appear here.
        {!shown.length && <> To start one: <code>python3 -m http.server</code></>}
      </p>
      {shown.length > 0 && (
        <ul class="links">
          {shown.map((each) => (
            <li key={each}>
              <button type="button" class="link" onClick={() => openPort(sandbox, each)}>Port {each}</button>
              {open.includes(each) && <span class="label">public</span>}
              <Menu label={`Actions for port ${each}`}>
                <button type="button" onClick={() => attempt(async () => setLink(await createLink(sandbox, each)))}>
                  Create a link for others
                </button>
                {open.includes(each)
                  ? <button type="button" onClick={() => setPublic(each, false)}>Make it private</button>
                  : <button type="button" onClick={() => setPublic(each, true)}>Make it public</button>}
              </Menu>
            </li>
          ))}
        </ul>
      )}
      {link && (
        <div class="shared">
          <p class="quiet">Whoever has this link can use the port for an hour:</p>
          <Command text={link} />
        </div>
      )}
      <form
        class="inline"
        onSubmit={(event) => {
          event.preventDefault();
          setOpened([...opened, Number(port)]);
          void openPort(sandbox, Number(port));
        }}
      >
        <input
          type="number" min="1" max="65535" required aria-label="Port" placeholder="Port"
          value={port} onInput={(event) => setPort(event.currentTarget.value)}
        />
        <button type="submit">Open</button>
      </form>
    </section>
  );
}
