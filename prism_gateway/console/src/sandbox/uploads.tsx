// Uploads files to a sandbox one at a time, and shows the progress.
import { Meter } from "../ui";
import { bytes } from "../format";
import { notify } from "../notices";

export interface Upload {
  name: string;
  sent: number;
  size: number;
}

/**
 * Sends a file, and returns the text of the response.
 *
 * Uses XMLHttpRequest, because `fetch` does not report upload progress.
 */
export function send(
  method: string,
  link: string,
  file: File,
  onProgress: (sent: number) => void,
  signal?: AbortSignal,
): Promise<string> {
  return new Promise((resolve, reject) => {
    const request = new XMLHttpRequest();
    request.open(method, link);
    signal?.addEventListener("abort", () => request.abort());
    request.upload.onprogress = (event) => onProgress(event.loaded);
    request.onerror = () => reject(new Error("The connection was interrupted. Upload the file again."));
    request.onload = () => {
      if (request.status < 300) return resolve(request.responseText);
      let message = `The gateway answered with status ${request.status}.`;
      try {
        message = JSON.parse(request.responseText).error.message;
      } catch {
        // The response is not from the API.
      }
      reject(new Error(message));
    };
    request.send(file);
  });
}

export async function uploadAll(
  files: File[],
  linkOf: (file: File) => string,
  onChange: (uploads: Upload[]) => void,
  onDone: () => void,
): Promise<void> {
  const uploads = files.map((file) => ({ name: file.name, sent: 0, size: file.size }));
  // A link has the project of the page, which the user can change during the uploads.
  const links = files.map(linkOf);
  for (const [index, file] of files.entries()) {
    onChange(uploads.filter((each) => each.sent >= 0).map((each) => ({ ...each })));
    try {
      await send("PUT", links[index], file, (sent) => {
        uploads[index].sent = sent;
        onChange(uploads.filter((each) => each.sent >= 0).map((each) => ({ ...each })));
      });
    } catch (error) {
      notify(`${file.name}: ${(error as Error).message}`, true);
    }
    uploads[index].sent = -1;
    onDone();
  }
  onChange([]);
}

export function Uploads({ uploads }: { uploads: Upload[] }) {
  return (
    <>
      {uploads.map((each) => (
        <Meter
          key={each.name} label={each.name} used={each.sent} total={each.size}
          text={`${bytes(each.sent)} of ${bytes(each.size)}`}
        />
      ))}
    </>
  );
}
