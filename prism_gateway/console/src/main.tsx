// The layout of the console: navigation, session and routing.
import { type ComponentType, render } from "preact";
import { useCallback, useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { ApiError, chooseProject, chosenProject, chosenRegion, getAll, link, request, whenSignedOut } from "./api";
import { ClusterWatch, useList } from "./cluster";
import { enumLabel } from "./format";
import { attempt, Notices } from "./notices";
import { ClusterPage } from "./pages/cluster";
import { HistoriesPage } from "./pages/histories";
import { ImagesPage } from "./pages/images";
import { ProjectsPage } from "./pages/projects";
import { SandboxesPage } from "./pages/sandboxes";
import { SecretsPage } from "./pages/secrets";
import { SnapshotsPage } from "./pages/snapshots";
import { TokensPage } from "./pages/tokens";
import { VolumesPage } from "./pages/volumes";
import { RegionChoice, RegionsWatch, UnreachableRegion, useShownRegion } from "./regions";
import { hasRole, SessionContext } from "./roles";
import { Uploads } from "./sandbox/uploads";
import { clearDataOfOtherUser, SignIn, signOut } from "./session";
import { keepLinkToken, LinkSignIn, takeLinkToken } from "./sign_in_link";
import { type Route, readRoute, replaceRoute, retryMs, toApiError, useRoute } from "./state";
import "./style.css";
import type { Project, Session } from "./types";
import { Loading, Problem } from "./ui";

interface Page {
  path: string;
  title: string;
  view: ComponentType<{ route: Route }>;
  role?: string;
}

const PAGES: Page[] = [
  { path: "", title: "Cluster", view: ClusterPage },
  { path: "sandboxes", title: "Sandboxes", view: SandboxesPage },
  { path: "histories", title: "Histories", view: HistoriesPage },
  { path: "images", title: "Images", view: ImagesPage },
  { path: "snapshots", title: "Snapshots", view: SnapshotsPage },
  { path: "volumes", title: "Volumes", view: VolumesPage },
  { path: "secrets", title: "Secrets", view: SecretsPage, role: "USER" },
  { path: "projects", title: "Projects", view: ProjectsPage },
  { path: "tokens", title: "Tokens", view: TokensPage, role: "ADMIN" },
];

/** Lets operators switch between projects. All other tokens belong to a single project. */
function ProjectChoice() {
  const { data, error } = useList(
    "projects", (signal) => getAll<{ projects?: Project[] }>("/v1/projects", "projects", signal), false,
  );
  const projects = data?.projects ?? [];
  useEffect(() => {
    const isGone = error?.status === 404 || (data && !projects.some(({ name }) => name === chosenProject()));
    if (!chosenProject() || !isGone) return;
    chooseProject("");
    // The URL also names the project, and would choose it again.
    replaceRoute(link(readRoute().path[0]));
  }, [data, error]);
  if (projects.length < 2) return null;
  return (
    <label class="project">
      <span>Project</span>
      <select
        aria-label="Project"
        onChange={(event) => (location.hash = link(readRoute().path[0], {}, event.currentTarget.value))}
      >
        {projects.map(({ name }) => (
          <option key={name} selected={name === (chosenProject() || "default")}>{name}</option>
        ))}
      </select>
    </label>
  );
}

/** Remounts the pages and restarts their watches when the region or the project changes. */
function InRegion({ session }: { session: Session }) {
  const route = useRoute();
  // Links name the project, so the Back button can change it too.
  const project = route.query.get("project");
  if (!hasRole(session, "OPERATOR")) chooseProject(""); // an operator may have used this tab before
  else if (project) chooseProject(project);
  return <ClusterWatch key={`${chosenRegion()}/${chosenProject()}`}><Frame session={session} route={route} /></ClusterWatch>;
}

function Frame({ session, route }: { session: Session; route: Route }) {
  const region = useShownRegion();
  const { caller } = session;
  const pages = PAGES.filter((each) => !each.role || hasRole(session, each.role));
  const page = pages.find((each) => each.path === route.path[0]) ?? pages[0];
  useEffect(() => {
    // On a phone, the list of pages is wider than the screen.
    document.querySelector("nav [aria-current]")?.scrollIntoView({ block: "nearest", inline: "center" });
  }, [page]);
  const isFirst = useRef(true);
  useEffect(() => {
    // The focused element may have been removed with the previous page. Tab should then continue in the content.
    if (!isFirst.current && document.activeElement === document.body) {
      document.getElementById("main")?.focus({ preventScroll: true });
    }
    isFirst.current = false;
  }, [page, route.path[1]]);
  useEffect(() => {
    document.title = `${route.path[1] || page.title} · Prism`;
  }, [page, route.path[1]]);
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
              <span title={`Role: ${enumLabel(caller?.role, "ROLE_").toLowerCase()}`}>
                {caller?.name}{!hasRole(session, "OPERATOR") && caller?.project && ` in ${caller.project}`}
              </span>
              <button type="button" class="plain" onClick={() => attempt(signOut)}>Sign out</button>
            </>
          ) : (
            <span title="Everybody who can connect may do everything. `prismctl token create` changes that.">
              Open cluster
            </span>
          )}
        </div>
      </nav>
      <main id="main" tabIndex={-1}>
        <UnreachableRegion region={region} />
        <page.view route={route} />
      </main>
      <div class="corner"><Notices /><Uploads /></div>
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
      clearDataOfOtherUser(found);
      setSession(found);
      failures.current = 0;
      setError(undefined);
    } catch (failure) {
      setError(failure);
      if (toApiError(failure).isTransient) setTimeout(load, retryMs(++failures.current));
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
  // Store the token again after each change of the session, because `clearDataOfOtherUser` may have cleared it.
  useLayoutEffect(() => keepLinkToken(session?.tokensRequired === false ? "" : linkToken), [linkToken, session]);
  if (session?.tokensRequired && linkToken) {
    const onDone = () => {
      setLinkToken("");
      void load();
    };
    return <LinkSignIn key={linkToken} token={linkToken} session={session} onDone={onDone} />;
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
