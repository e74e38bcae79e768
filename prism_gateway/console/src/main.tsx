// The frame of the console: navigation, session, and the page for each address.
import { type ComponentType, render } from "preact";
import { useCallback, useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { ApiError, chooseProject, chosenProject, chosenRegion, getAll, link, request, whenSignedOut } from "./api";
import { ClusterWatch, useList } from "./cluster";
import { word } from "./format";
import { Notices } from "./notices";
import { ClusterPage } from "./pages/cluster";
import { HistoriesPage } from "./pages/histories";
import { ImagesPage } from "./pages/images";
import { ProjectsPage } from "./pages/projects";
import { SandboxesPage } from "./pages/sandboxes";
import { SecretsPage } from "./pages/secrets";
import { SnapshotsPage } from "./pages/snapshots";
import { TokensPage } from "./pages/tokens";
import { VolumesPage } from "./pages/volumes";
import { RegionChoice, RegionsWatch, Silence, useShownRegion } from "./regions";
import { hasRole, SessionContext } from "./roles";
import { forgetOthers, SignIn, signOut } from "./session";
import { keepLinkToken, LinkSignIn, takeLinkToken } from "./sign_in_link";
import { type Place, readPlace, retryMs, toApiError, usePlace } from "./state";
import "./style.css";
import type { Project, Session } from "./types";
import { Loading, Problem } from "./ui";

interface Page {
  path: string;
  title: string;
  view: ComponentType<{ place: Place }>;
  role?: string;
}

const PAGES: Page[] = [
  { path: "", title: "Cluster", view: ClusterPage },
  { path: "sandboxes", title: "Sandboxes", view: SandboxesPage },
  { path: "histories", title: "Histories", view: HistoriesPage },
  { path: "images", title: "Images", view: ImagesPage },
  { path: "snapshots", title: "Snapshots", view: SnapshotsPage },
  { path: "volumes", title: "Volumes", view: VolumesPage },
  { path: "secrets", title: "Secrets", view: SecretsPage },
  { path: "projects", title: "Projects", view: ProjectsPage },
  { path: "tokens", title: "Tokens", view: TokensPage, role: "ADMIN" },
];

/** Lets operators work in each project. Other tokens belong to one. */
function ProjectChoice() {
  const { data, error } = useList(
    "projects", (signal) => getAll<{ projects?: Project[] }>("/v1/projects", "projects", signal), false,
  );
  const projects = data?.projects ?? [];
  useEffect(() => {
    const isGone = error?.status === 404 || (data && !projects.some(({ name }) => name === chosenProject()));
    if (!chosenProject() || !isGone) return;
    chooseProject("");
    location.reload();
  }, [data, error]);
  if (projects.length < 2) return null;
  return (
    <label class="project">
      <span>Project</span>
      <select
        aria-label="Project"
        onChange={(event) => {
          chooseProject(event.currentTarget.value);
          location.hash = link(readPlace().path[0], {}, "");
          location.reload();
        }}
      >
        {projects.map(({ name }) => (
          <option key={name} selected={name === (chosenProject() || "default")}>{name}</option>
        ))}
      </select>
    </label>
  );
}

/** Another region has other data, so its pages and watches begin anew. */
function InRegion({ session }: { session: Session }) {
  const place = usePlace();
  return <ClusterWatch key={chosenRegion()}><Frame session={session} place={place} /></ClusterWatch>;
}

function Frame({ session, place }: { session: Session; place: Place }) {
  const region = useShownRegion();
  const { caller } = session;
  // Links to sandboxes of other projects name the project.
  const project = place.query.get("project");
  if (!hasRole(session, "OPERATOR")) chooseProject(""); // an operator may have used this tab before
  else if (project) chooseProject(project);
  const pages = PAGES.filter((each) => !each.role || hasRole(session, each.role));
  const page = pages.find((each) => each.path === place.path[0]) ?? pages[0];
  useEffect(() => {
    // On a phone, the list of pages is wider than the screen.
    document.querySelector("nav [aria-current]")?.scrollIntoView({ block: "nearest", inline: "center" });
  }, [page]);
  const isFirst = useRef(true);
  useEffect(() => {
    // What had the focus can be gone with the last page. The next Tab must not begin at the top again.
    if (!isFirst.current && document.activeElement === document.body) {
      document.getElementById("main")?.focus({ preventScroll: true });
    }
    isFirst.current = false;
  }, [page, place.path[1]]);
  useEffect(() => {
    document.title = `${place.path[1] || page.title} · Prism`;
  }, [page, place.path[1]]);
  return (
    <div class="frame">
      <a class="skip" href="#main" onClick={(event) => {
        event.preventDefault();
        document.getElementById("main")?.focus();
      }}>Skip to the content</a>
      <nav aria-label="Pages">
        <a class="brand" href={link("")}><img src="/assets/icon.svg" alt="" width="22" height="22" />Prism</a>
        <ul>
          {pages.map((each) => (
            <li key={each.path}>
              <a href={link(each.path)} aria-current={each === page ? "page" : undefined}>{each.title}</a>
            </li>
          ))}
        </ul>
        <RegionChoice />
        {hasRole(session, "OPERATOR") && <ProjectChoice />}
        <div class="who">
          {session.tokensRequired ? (
            <>
              <span title={`Role: ${word(caller?.role, "ROLE_").toLowerCase()}`}>
                {caller?.name}{!hasRole(session, "OPERATOR") && caller?.project && ` in ${caller.project}`}
              </span>
              <button type="button" class="plain" onClick={signOut}>Sign out</button>
            </>
          ) : (
            <span title="Everybody who can connect may do everything. `prismctl token create` changes that.">
              Open cluster
            </span>
          )}
        </div>
      </nav>
      <main id="main" tabIndex={-1}>
        <Silence region={region} />
        <page.view place={place} />
      </main>
      <Notices />
    </div>
  );
}

function App() {
  const [session, setSession] = useState<Session>();
  const [error, setError] = useState<unknown>();
  const [linkToken, setLinkToken] = useState(takeLinkToken);
  const failures = useRef(0);
  const load = useCallback(async () => {
    try {
      const found: Session = await (await request("GET", "/session")).json();
      forgetOthers(found);
      setSession(found);
      failures.current = 0;
      setError(undefined);
    } catch (failure) {
      setError(failure);
      if (toApiError(failure).isPassing) setTimeout(load, retryMs(++failures.current));
    }
  }, []);
  useLayoutEffect(() => {
    whenSignedOut(() => {
      setError(new ApiError(401, "", "Your session has ended. Sign in again to continue."));
      setSession((old) => old && { ...old, signedIn: false, tokensRequired: true });
    });
    void load();
    const onLink = () => setLinkToken((old) => takeLinkToken() || old);
    addEventListener("hashchange", onLink);
    return () => removeEventListener("hashchange", onLink);
  }, []);
  // After each change of the session, because `forgetOthers` can have removed it.
  useLayoutEffect(() => keepLinkToken(session?.tokensRequired === false ? "" : linkToken), [linkToken, session]);
  if (session?.tokensRequired && linkToken) {
    const onDone = () => {
      setLinkToken("");
      void load();
    };
    return <LinkSignIn token={linkToken} session={session} onDone={onDone} />;
  }
  if (session?.tokensRequired && !session.signedIn) {
    return <SignIn onDone={load} error={error} provider={session.provider} />;
  }
  if (!session) {
    return <main class="sign-in">{error ? <Problem error={error} retry={load} /> : <Loading />}</main>;
  }
  return (
    <SessionContext.Provider value={session}>
      <RegionsWatch><InRegion session={session} /></RegionsWatch>
    </SessionContext.Provider>
  );
}

render(<App />, document.getElementById("app")!);
