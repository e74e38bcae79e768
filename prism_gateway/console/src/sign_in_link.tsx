// Signing in with a link from `prismctl console`. An attacker could send a link with their own token, and then see
// what the user does. So the page shows the token's name, and asks for confirmation.
import { useEffect, useState } from "preact/hooks";
import { callerOf, link, post } from "./api";
import { enumLabel } from "./format";
import { toApiError } from "./state";
import type { Caller, Session } from "./types";
import { Loading, Problem } from "./ui";

const STORAGE_KEY = "link-token";

/** Keeps the token of a link in this tab until the user has decided, so that a reload does not lose it. */
export function keepLinkToken(token: string): void {
  if (token) sessionStorage.setItem(STORAGE_KEY, token);
  else sessionStorage.removeItem(STORAGE_KEY);
}

/** Returns the token in the URL, and removes it from the URL and the history. Otherwise returns the stored token. */
export function takeLinkToken(): string {
  const given = new URLSearchParams(location.hash.slice(1));
  const token = location.hash.startsWith("#token=") && given.get("token");
  if (!token) return sessionStorage.getItem(STORAGE_KEY) ?? "";
  history.replaceState(null, "", location.pathname + link("", { region: given.get("region") ?? "" }, given.get("project") ?? ""));
  return token;
}

export function LinkSignIn({ token, session, onDone }: { token: string; session: Session; onDone: () => void }) {
  const [caller, setCaller] = useState<Caller>();
  const [error, setError] = useState<unknown>();
  const [reloadCount, setReloadCount] = useState(0);
  const current = session.signedIn ? session.caller?.name : undefined;
  useEffect(() => {
    setError(undefined);
    callerOf(token).then((found) => {
      if (session.signedIn && found.tokenId === session.caller?.tokenId) onDone();
      else setCaller(found);
    }, setError);
  }, [token, reloadCount]);
  const accept = async () => {
    try {
      await post("/session", { token });
      onDone();
    } catch (failure) {
      setError(failure);
    }
  };
  const retry = error && toApiError(error).isTransient ? () => setReloadCount(reloadCount + 1) : undefined;
  return (
    <main class="sign-in">
      <section>
        <h1><img src="/assets/icon.svg" alt="" width="28" height="28" /> Prism</h1>
        {error !== undefined && <Problem error={error} retry={retry} />}
        {!caller && !error && <Loading />}
        {caller && (
          <>
            <h2>Sign in as {caller.name}?</h2>
            <dl class="facts">
              <div><dt>Role</dt><dd>{enumLabel(caller.role, "ROLE_")}</dd></div>
              <div><dt>Project</dt><dd>{caller.role === "ROLE_OPERATOR" ? "all" : caller.project || "default"}</dd></div>
              {current && <div><dt>Now signed in as</dt><dd>{current}</dd></div>}
            </dl>
            <p class="quiet">
              Continue only if you have made this link, or know who has. Whoever has the same token sees what you do.
            </p>
          </>
        )}
        <div class="choice">
          {caller && <button type="button" class="primary" onClick={accept}>Sign in as {caller.name}</button>}
          {(caller || error !== undefined) && (
            <button type="button" onClick={onDone}>{current ? `Stay signed in as ${current}` : "Do not use the link"}</button>
          )}
        </div>
      </section>
    </main>
  );
}
