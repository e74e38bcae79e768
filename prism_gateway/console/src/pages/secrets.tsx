// Secrets, such as tokens and keys, that are passed to sandboxes. The API never returns their values.
import { useState } from "preact/hooks";
import { get, encodeSegment, post, remove } from "../api";
import { useList } from "../cluster";
import { ago, dateTime } from "../format";
import { useRole } from "../roles";
import { Dialog, Empty, Field, Heading, Loading, Menu, Problem } from "../ui";

interface Secret {
  name: string;
  updateTime?: string;
  hasValue?: boolean;
  hosts?: string[];
  header?: string;
}

export function SecretsPage() {
  const mayChange = useRole("ADMIN");
  // The secret that gets a new value; true: a new secret.
  const [changed, setChanged] = useState<Secret | true>();
  const [removed, setRemoved] = useState<Secret>();
  const { data, error, reload } = useList(
    "secrets", (signal) => get<{ secrets?: Secret[] }>("/v1/secrets", {}, signal), false,
  );
  const secrets = data?.secrets ?? [];
  return (
    <>
      <Heading title="Secrets">
        {mayChange && <button type="button" class="primary" onClick={() => setChanged(true)}>New secret</button>}
      </Heading>
      {error && <Problem error={error} retry={reload} />}
      {!data && !error && <Loading />}
      {data && !secrets.length && (
        <Empty title="There are no secrets yet" line="prismctl create web --secret API_KEY">
          <p>A secret is a token or a key that sandboxes get, and that nobody can read back.</p>
        </Empty>
      )}
      {secrets.length > 0 && (
        <table class="list">
          <thead><tr><th>Name</th><th>Only for the hosts</th><th>Stored</th><th><span class="hidden">Actions</span></th></tr></thead>
          <tbody>
            {secrets.map((each) => (
              <tr key={each.name}>
                <td class="mono">{each.name}</td>
                <td>{each.hosts?.join(", ") || "–"}</td>
                <td title={dateTime(each.updateTime)}>{each.hasValue ? ago(each.updateTime) : "The value is missing"}</td>
                <td class="end">
                  {mayChange && (
                    <Menu label={`Actions for ${each.name}`}>
                      <button type="button" onClick={() => setChanged(each)}>New value…</button>
                      <button type="button" class="danger" onClick={() => setRemoved(each)}>Delete…</button>
                    </Menu>
                  )}
                </td>
              </tr>
            ))}
          </tbody>
        </table>
      )}
      {changed && <StoreSecret old={changed === true ? undefined : changed} onClose={() => setChanged(undefined)} onDone={reload} />}
      {removed && (
        <Dialog
          title={`Delete the secret ${removed.name}?`} action="Delete" isDangerous onClose={() => setRemoved(undefined)}
          onSubmit={async () => {
            await remove(`/v1/secrets/${encodeSegment(removed.name)}`);
            reload();
          }}
        >
          <p>This cannot be undone.</p>
        </Dialog>
      )}
    </>
  );
}

function StoreSecret({ old, onClose, onDone }: { old?: Secret; onClose: () => void; onDone: () => void }) {
  const [isRefused, setRefused] = useState(false);
  // The browser would replace the line ends with spaces, and nobody could see that in a password field.
  const onPaste = (event: ClipboardEvent) => {
    const hasLines = /[\r\n]/.test(event.clipboardData?.getData("text").trimEnd() ?? "");
    if (hasLines) event.preventDefault();
    setRefused(hasLines);
  };
  return (
    <Dialog
      title={old ? `New value for ${old.name}` : "New secret"} action="Store" onClose={onClose}
      onSubmit={async (form) => {
        const hosts = old?.hosts ?? String(form.get("hosts")).split(/[\s,]+/).filter(Boolean);
        const name = old?.name ?? form.get("name");
        await post("/v1/secrets", { name, value: form.get("value"), hosts, header: old?.header, replace: Boolean(old) });
        onDone();
      }}
    >
      {!old && (
        <Field label="Name" hint="Letters, digits and _, such as API_KEY.">
          {(id) => <input id={id} name="name" required maxLength={64} autocomplete="off" spellcheck={false} autofocus />}
        </Field>
      )}
      <Field label="Value">
        {(id) => <input id={id} name="value" type="password" required autocomplete="new-password" autofocus={Boolean(old)} onPaste={onPaste} />}
      </Field>
      {isRefused && <Problem error={new Error("This field takes only one line. For several lines, use prismctl secret create.")} />}
      {!old && (
        <Field
          label="Only for the hosts" hint="Programs then see a placeholder, and the node adds the secret to requests to these hosts."
        >
          {(id) => <input id={id} name="hosts" placeholder="api.example.org" autocomplete="off" spellcheck={false} />}
        </Field>
      )}
    </Dialog>
  );
}
