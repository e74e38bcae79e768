// A terminal in a sandbox.
import { FitAddon } from "@xterm/addon-fit";
import { Terminal as Screen } from "@xterm/xterm";
import { useEffect, useRef, useState } from "preact/hooks";
import type { Sandbox } from "../types";
import { NotRunning, whyNotRunning } from "./not_running";
import { ShellConnection } from "./shell_connection";

const SCROLLBACK_LINES = 10_000;

/** Copies the selected text with Ctrl+C, which interrupts the program only if nothing is selected. */
function handleCopyKey(event: KeyboardEvent, screen: Screen): boolean {
  if (event.type !== "keydown" || !event.ctrlKey || event.code !== "KeyC" || !screen.hasSelection()) return false;
  event.preventDefault();
  // The Clipboard API needs HTTPS, except on the gateway's own machine.
  document.execCommand("copy");
  screen.clearSelection();
  return true;
}

/** Moves the focus out of the terminal on Ctrl+F6. The terminal captures all other keys, including Tab. */
function handleLeaveKey(event: KeyboardEvent): boolean {
  if (event.type !== "keydown" || !event.ctrlKey || event.key !== "F6") return false;
  event.preventDefault();
  document.querySelector<HTMLElement>(".tabs [aria-current]")?.focus();
  return true;
}

export function Terminal({ sandbox }: { sandbox: Sandbox }) {
  const element = useRef<HTMLDivElement>(null);
  const [status, setStatus] = useState("");
  const [ended, setEnded] = useState("");
  const [number, setNumber] = useState(0);
  const isReady = sandbox.state === "SANDBOX_STATE_READY";
  const [isOpen, setOpen] = useState(isReady);
  const restart = () => {
    setEnded("");
    setNumber(number + 1);
  };
  useEffect(() => {
    if (!isReady) return;
    setOpen(true);
    // The sandbox was stopped, and its shell with it.
    if (ended) restart();
  }, [isReady]);
  useEffect(() => {
    if (!isOpen || !element.current) return;
    const style = getComputedStyle(document.documentElement);
    const screen = new Screen({
      cursorBlink: !matchMedia("(prefers-reduced-motion: reduce)").matches,
      fontFamily: style.getPropertyValue("--mono"),
      fontSize: 14,
      scrollback: SCROLLBACK_LINES,
      screenReaderMode: false,
      theme: { background: "#16181d", foreground: "#e4e6eb", cursor: "#a5acf5", selectionBackground: "#4f5bd580" },
    });
    const fit = new FitAddon();
    screen.loadAddon(fit);
    screen.attachCustomKeyEventHandler((event) => !handleCopyKey(event, screen) && !handleLeaveKey(event));
    screen.open(element.current);
    fit.fit();
    screen.focus();
    // The terminal answers queries of programs, such as for the cursor position. During a replay it must not answer
    // them again.
    let replays = 0;
    const connection = new ShellConnection(sandbox.id, {
      onOutput: (data, isReplay) => {
        if (isReplay) replays += 1;
        screen.write(data, () => {
          if (isReplay) replays -= 1;
        });
      },
      onStatus: setStatus,
      onEnd: setEnded,
      size: () => ({ rows: screen.rows, columns: screen.cols }),
    });
    const encoder = new TextEncoder();
    screen.onData((text) => replays === 0 && connection.send(encoder.encode(text)));
    screen.onBinary((text) => connection.send(Uint8Array.from(text, (each) => each.charCodeAt(0))));
    screen.onResize(() => connection.resize());
    const observer = new ResizeObserver(() => fit.fit());
    observer.observe(element.current);
    return () => {
      observer.disconnect();
      connection.close();
      screen.dispose();
    };
  }, [sandbox.id, isOpen, number]);
  if (!isOpen) return <NotRunning sandbox={sandbox} title="A terminal needs a running sandbox" />;
  const reason = whyNotRunning(sandbox);
  return (
    <section class="terminal">
      <div class="screen"><div ref={element} aria-label={`Terminal of ${sandbox.name}`} /></div>
      <small>Ctrl+F6 leaves the terminal.</small>
      {(reason || ended || status) && (
        <p class="status" role="status">
          {reason || ended || status}{" "}
          {ended && !reason && <button type="button" onClick={restart}>New shell</button>}
        </p>
      )}
    </section>
  );
}
