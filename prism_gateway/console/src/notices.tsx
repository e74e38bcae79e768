// Short messages in the corner of the page: results of actions, and errors.
import { useEffect, useState } from "preact/hooks";
import { toApiError } from "./state";

interface Notice {
  number: number;
  text: string;
  isError: boolean;
}

const SHOWN_MS = 5000;
/** The page shows at most this many errors, and this many other messages. */
const SAME_KIND_MAX = 4;
let last = 0;
let show: (notice: Notice) => void = () => {};

export const notify = (text: string, isError = false): void => show({ number: ++last, text, isError });

/** Runs an action, and shows its error if it fails. Returns whether it succeeded. */
export async function attempt(action: () => Promise<unknown>, done = ""): Promise<boolean> {
  try {
    await action();
    if (done) notify(done);
    return true;
  } catch (error) {
    notify(toApiError(error).message, true);
    return false;
  }
}

export function Notices() {
  const [notices, setNotices] = useState<Notice[]>([]);
  const drop = (number: number) => setNotices((old) => old.filter((each) => each.number !== number));
  useEffect(() => {
    show = (notice) => {
      // An error stays until the user closes it, or newer errors take its place.
      setNotices((old) => {
        const sameKind = old.filter((each) => each.isError === notice.isError);
        return [...old.filter((each) => each !== sameKind.at(-SAME_KIND_MAX)), notice];
      });
      if (!notice.isError) setTimeout(() => drop(notice.number), SHOWN_MS);
    };
  }, []);
  return (
    <div class="notices" role="status" aria-live="polite">
      {notices.map((each) => (
        <div key={each.number} class={each.isError ? "bad" : ""}>
          <span>{each.text}</span>
          <button type="button" class="plain" aria-label="Close the message" onClick={() => drop(each.number)}>×</button>
        </div>
      ))}
    </div>
  );
}
