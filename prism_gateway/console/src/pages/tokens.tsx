// Tokens, which control who may use the cluster.
import { useContext, useState } from "preact/hooks";
import { chosenProject, get, getAll, encodeSegment, post, remove } from "../api";
import { useList } from "../cluster";
import { ago, dateTime, parseDuration, until, enumLabel } from "../format";
import { SessionContext, useRole } from "../roles";
import { useData } from "../state";
import type { Project } from "../types";
import { Command, Dialog, Empty, Field, Heading, Loading, Menu, Problem } from "../ui";

interface Token {
  id: string;
  name: string;
  role: string;
  project?: string;
  createTime?: string;
  expireTime?: string;
  lastUseTime?: string;
  suspended?: boolean;
}

interface Created {
  token: Token;
  secret: string;
}

const ROLES: [string, string][] = [
  ["ROLE_VIEWER", "Viewer: see sandboxes and their output"],
  ["ROLE_USER", "User: create, use and delete sandboxes"],
  ["ROLE_ADMIN", "Admin: also manage tokens and images"],
];
const OPERATOR: [string, string] = ["ROLE_OPERATOR", "Operator: manage the cluster and all projects"];

function expiry({ expireTime }: Token): string {
  if (!expireTime) return "never";
  return Date.parse(expireTime) > Date.now() ? until(expireTime) : "expired";
}

export function TokensPage() {
  const { tokensRequired, caller } = useContext(SessionContext);
  const [isCreating, setCreating] = useState(false);
  const [created, setCreated] = useState<Created>();
  const [changed, setChanged] = useState<{ token: Token; isRemoval: boolean }>();
  const { data, error, reload } = useList(
    "tokens", (signal) => get<{ tokens?: Token[] }>("/v1/tokens", {}, signal),
  );
  const show = (token: Created) => {
    setCreated(token);
    reload();
  };
  return (
    <>
      <Heading title="Tokens">
        {tokensRequired && (
          <button type="button" class="primary" onClick={() => setCreating(true)}>New token</button>
        )}
      </Heading>
      {created && (
        <section class="health good" aria-live="polite">
          <strong>The secret of {created.token.name}</strong>
          <p class="quiet">Copy it now: it is shown only once.</p>
          <Command text={created.secret} />
        </section>
      )}
      {error && <Problem error={error} retry={reload} />}
      {!data && !error && <Loading />}
      {data && !data.tokens?.length && (
        <Empty title="The cluster is open" line="prismctl token create admin --role operator">
          <p>
            Everybody who can connect may do everything. Once a token exists, each call needs one. Create the first token on the
            command line, and sign in here with it.
          </p>
        </Empty>
      )}
      {data?.tokens && data.tokens.length > 0 && (
        <table class="list">
          <thead><tr><th>Name</th><th>Role</th><th class="wide">Project</th><th>Last used</th><th class="wide">Expires</th><th><span class="hidden">Actions</span></th></tr></thead>
          <tbody>
            {data.tokens.map((token) => (
              <tr key={token.id}>
                <td>
                  {token.name}
                  {token.suspended && <span class="label warn" title="It is refused while its region is unreachable">suspended</span>}
                </td>
                <td>{enumLabel(token.role, "ROLE_")}</td>
                <td class="wide">{token.role === "ROLE_OPERATOR" ? "all" : token.project || "default"}</td>
                <td title={dateTime(token.lastUseTime)}>{token.lastUseTime ? ago(token.lastUseTime) : "–"}</td>
                <td class="wide" title={dateTime(token.expireTime)}>{expiry(token)}</td>
                <td class="end">
                  <Menu label={`Actions for ${token.name}`}>
                    <button type="button" onClick={() => setChanged({ token, isRemoval: false })}>New secret…</button>
                    <button type="button" class="danger" onClick={() => setChanged({ token, isRemoval: true })}>Revoke…</button>
                  </Menu>
                </td>
              </tr>
            ))}
          </tbody>
        </table>
      )}
      {isCreating && <Create onClose={() => setCreating(false)} onDone={show} />}
      {changed && (
        <Dialog
          title={changed.isRemoval ? `Revoke ${changed.token.name}?` : `New secret for ${changed.token.name}?`}
          action={changed.isRemoval ? "Revoke" : "Replace"} isDangerous onClose={() => setChanged(undefined)}
          onSubmit={async () => {
            const path = `/v1/tokens/${encodeSegment(changed.token.id)}`;
            if (changed.isRemoval) {
              await remove(path);
              reload();
            } else if (changed.token.id === caller?.tokenId) {
              throw new Error(
                "You are signed in with this token, so your session would end before you could copy the new secret. "
                + "Use prismctl token rotate.",
              );
            } else {
              show(await post<Created>(`${path}:rotate`));
            }
          }}
        >
          <p>Programs that use the {changed.isRemoval ? "token" : "old secret"} are refused within a second.</p>
        </Dialog>
      )}
    </>
  );
}

function Create({ onClose, onDone }: { onClose: () => void; onDone: (token: Created) => void }) {
  const isOperator = useRole("OPERATOR");
  const projects = useData(
    (signal) => getAll<{ projects?: Project[] }>("/v1/projects", "projects", signal), "projects",
  ).data?.projects ?? [];
  return (
    <Dialog
      title="New token" action="Create" onClose={onClose}
      onSubmit={async (form) => {
        onDone(await post<Created>("/v1/tokens", {
          name: form.get("name"),
          role: form.get("role"),
          ...(form.get("role") !== "ROLE_OPERATOR" && form.get("project") && { project: form.get("project") }),
          ttl: parseDuration(String(form.get("ttl")).replace(/^\s*always\s*$/i, "")),
        }));
      }}
    >
      <Field label="Name">{(id) => <input id={id} name="name" required maxLength={63} autocomplete="off" autofocus />}</Field>
      <Field label="Role">
        {(id) => (
          <select id={id} name="role" defaultValue="ROLE_USER">
            {[...ROLES, ...(isOperator ? [OPERATOR] : [])].map(([role, text]) => <option key={role} value={role} selected={role === "ROLE_USER"}>{text}</option>)}
          </select>
        )}
      </Field>
      {projects.length > 1 && (
        <Field label="Project">
          {(id) => (
            <select id={id} name="project">
              {projects.map(({ name }) => <option key={name} selected={name === (chosenProject() || "default")}>{name}</option>)}
            </select>
          )}
        </Field>
      )}
      <Field label="Valid for">{(id) => <input id={id} name="ttl" placeholder="always, or 30 d" />}</Field>
    </Dialog>
  );
}
