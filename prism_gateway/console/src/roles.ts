// The signed-in user, and checks of the user's role.
import { createContext } from "preact";
import { useContext } from "preact/hooks";
import type { Session } from "./types";

const ROLES = ["ROLE_VIEWER", "ROLE_USER", "ROLE_ADMIN", "ROLE_OPERATOR"];

export const SessionContext = createContext<Session>({ signedIn: false, tokensRequired: false });

/** Returns whether the session has at least this role, such as "USER". */
export const hasRole = ({ caller }: Session, role: string): boolean =>
  ROLES.indexOf(caller?.role ?? "") >= ROLES.indexOf(`ROLE_${role}`);

export const useRole = (role: string): boolean => hasRole(useContext(SessionContext), role);
