// The messages of the REST API, as far as the console uses them. Requests have the same types,
// so most fields are optional.

export type Labels = Record<string, string>;

export interface Limits {
  cpuMillicores?: number;
  memoryBytes?: number;
  diskBytes?: number;
  processesMax?: number;
  reservedCpuMillicores?: number;
  reservedMemoryBytes?: number;
}

export interface SandboxSpec {
  image?: string;
  limits?: Limits;
  env?: Labels;
  labels?: Labels;
  ttl?: string;
  idleTimeout?: string;
  onIdle?: string;
  priority?: number;
  onPreemption?: string;
  onNodeLoss?: string;
  unprotectedReason?: string;
  nodeSelector?: Labels;
  downloads?: string;
  /** How long the history stays after the sandbox is deleted. */
  history?: string;
  /** The number of devices of each kind. */
  devices?: Record<string, number>;
  network?: { mode?: string; allow?: NetworkRule[]; allowDns?: NetworkRule[]; private?: object };
  startCommand?: { args?: string[] };
  volumes?: { name: string; path: string; readOnly?: boolean }[];
}

/** A rule for a name, or for addresses. */
export interface NetworkRule {
  name?: string;
  cidr?: string;
  ports?: { first: number; last?: number }[];
  protocol?: string;
}

export interface Usage {
  measureTime?: string;
  lastActivityTime?: string;
  cpuTime?: string;
  memoryBytes?: number;
  processes?: number;
  diskBytes?: number;
  oomKills?: number;
  /** The ports on which programs listen. */
  ports?: number[];
  history?: { time?: string; cpuTime?: string; memoryBytes?: number; diskBytes?: number }[];
}

export interface Sandbox {
  id: string;
  name: string;
  spec?: SandboxSpec;
  state: string;
  canSaveMemory?: boolean;
  reason?: string;
  message?: string;
  nodeId?: string;
  nodeName?: string;
  runtime?: string;
  epoch?: number;
  revision?: number;
  createTime?: string;
  scheduleTime?: string;
  readyTime?: string;
  endTime?: string;
  expireTime?: string;
  lastActivityTime?: string;
  lastSeenTime?: string;
  placement?: { nodeId: string; nodeName: string; reason: string }[];
  usage?: Usage;
  project?: string;
  /** Which sandbox has preempted this one, or which sandboxes this one has preempted. */
  preemption?: string;
  explanation?: string[];
  /** Its region, if that is not the one of the gateway. */
  region?: string;
}

export interface Region {
  name: string;
  isHere?: boolean;
  lastContactTime?: string;
  roundTrip?: string;
  nodes?: number;
  sandboxes?: number;
  /** Why the region is unreachable. */
  problem?: string;
}

export interface Amounts {
  cpuMillicores?: number;
  memoryBytes?: number;
  diskBytes?: number;
  slots?: number;
}

export interface Node {
  id: string;
  name: string;
  state: string;
  cordoned?: boolean;
  capacity?: Amounts;
  allocated?: Amounts;
  runtimes?: { name: string; ready?: boolean; message?: string }[];
  sandboxes?: number;
  version?: string;
  lastSeenTime?: string;
  createTime?: string;
  drainTime?: string;
  lastLossTime?: string;
  onlyCopies?: string[];
  moving?: number;
  staying?: string[];
  /** The physical resources of the machine. `capacity` can be higher, because of overcommit. */
  total?: Amounts;
  /** The resource usage of all processes on the machine. */
  used?: Amounts;
  /** Why the node takes no new sandboxes now. */
  shortage?: string;
  protectionLag?: ProtectionLag;
}

/** The steps of histories that would be lost with their node now. */
export interface ProtectionLag {
  steps?: number;
  sinceTime?: string;
  /** Empty if the node is still sending the steps, which is normal. */
  reason?: string;
}

export interface ControlNode {
  id: string;
  name: string;
  apiAddress?: string;
  role?: string;
  matchIndex?: number;
  lastContactTime?: string;
  reachable?: boolean;
}

export interface Cluster {
  id?: string;
  controlNodeId?: string;
  controlNodeName?: string;
  leaderId?: string;
  leaderTime?: string;
  lastIndex?: number;
  commitIndex?: number;
  controlNodes?: ControlNode[];
  revision?: number;
  sandboxes?: Record<string, number>;
  nodes?: Record<string, number>;
  version?: string;
  warnings?: string[];
  /** A finding with a `runbook` is a problem. */
  findings?: { topic: string; text: string; runbook?: string }[];
  /** A version number for each list, by the list's name. It changes whenever the list changes. */
  listChanges?: Record<string, number>;
}

export interface Caller {
  /** A token's name is unique only in its project. */
  name?: string;
  tokenId?: string;
  role?: string;
  project?: string;
}

export interface Session {
  signedIn: boolean;
  tokensRequired: boolean;
  /** The identity provider with which users can sign in. */
  provider?: string;
  caller?: Caller;
}

export interface FileInfo {
  path: string;
  type: string;
  sizeBytes?: number;
  mode?: number;
  modifyTime?: string;
  linkTarget?: string;
  owner?: string;
}

export interface ExecInfo {
  execId: string;
  argv?: string[];
  startTime?: string;
  endTime?: string;
  running?: boolean;
  exit?: { exitCode?: number; signal?: number; reason?: string };
  hasTerminal?: boolean;
  /** Bytes of output so far. */
  sequence?: number;
}

export interface Connection {
  name?: string;
  address?: string;
  port?: number;
  protocol: string;
  result: string;
  rule?: string;
  allowOption?: string;
  detail?: string;
  url?: string;
  count?: number;
  failedCount?: number;
  sentBytes?: number;
  receivedBytes?: number;
  cachedBytes?: number;
  firstTime?: string;
  lastTime?: string;
}

export interface ConnectionLog {
  connections?: Connection[];
  dropped?: { allowedCount?: number; refusedCount?: number; sentBytes?: number; receivedBytes?: number };
}

export interface Project {
  name: string;
  quota?: Amounts & { sandboxes?: number; devices?: number; volumes?: number; createsPerSecond?: number };
  usage?: Amounts & { sandboxes?: number; devices?: number; volumes?: number };
  /** The usage in other regions, which also counts towards the quota. */
  usageElsewhere?: Project["usage"];
  weight?: number;
}
