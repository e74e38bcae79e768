// Signing in and out.
import { useState } from "preact/hooks";
import { post, request } from "./api";
import { useRoute } from "./state";
import type { Session } from "./types";
import { Field, Problem } from "./ui";

const OWNER = "owner";

/** Clears the data that another user has left in this tab, such as terminals and unsaved drafts. */
export function clearDataOfOtherUser({ caller }: Session): void {
  if (!caller) return;
  const owner = JSON.stringify([caller.name, caller.project]);
  if (sessionStorage.getItem(OWNER) !== owner) sessionStorage.clear();
  sessionStorage.setItem(OWNER, owner);
}

export async function signOut(): Promise<void> {
  await request("DELETE", "/session");
  sessionStorage.clear();
  location.hash = "";
  location.reload();
}

interface SignInProps {
  onDone: () => void;
  error?: unknown;
  provider?: string;
}

/** Asks for a token, or sends the user to the identity provider of the cluster. */
export function SignIn({ onDone, error, provider }: SignInProps) {
  const [failure, setFailure] = useState<unknown>();
  // The gateway leads back to this page, in its project.
  const login = new URLSearchParams({
    scheme: location.protocol.slice(0, -1), project: useRoute().query.get("project") ?? "", page: location.hash.slice(1),
  });
  const submit = async (event: SubmitEvent) => {
    event.preventDefault();
    const token = new FormData(event.target as HTMLFormElement).get("token");
    try {
      await post("/session", { token });
      onDone();
    } catch (reason) {
      setFailure(reason);
    }
  };
  return (
    <main class="sign-in">
      <form onSubmit={submit}>
        <h1><img src="/assets/icon.svg" alt="" width="28" height="28" /> Prism</h1>
        {provider && (
          <a class="button primary" href={`/session/login?${login}`}>
            Sign in with {provider}
          </a>
        )}
        <Field label={provider ? "Or a token" : "Token"} hint="prismctl console opens this page without asking for a token.">
          {(id) => (
            <input
              id={id} name="token" type="password" required autofocus={!provider}
              autocomplete="current-password" placeholder="prism_…" spellcheck={false}
            />
          )}
        </Field>
        {(failure ?? error) !== undefined && <Problem error={failure ?? error} />}
        <button type="submit" class={provider ? "" : "primary"}>Sign in</button>
      </form>
    </main>
  );
}
