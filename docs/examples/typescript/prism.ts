import { type ErrorResponse, exec, type ExecExit } from "./client";
import { client } from "./client/client.gen";

export class PrismError extends Error {
  readonly reason: string;

  constructor({ error }: ErrorResponse) {
    super(error.message);
    this.reason = error.reason;
  }
}

client.setConfig({
  baseUrl: process.env.PRISM_URL,
  auth: process.env.PRISM_TOKEN,
  throwOnError: true,
  // The generated code drops the body of an error if the call is a stream.
  fetch: async (request) => {
    const response = await fetch(request);
    if (response.ok || !response.headers.get("content-type")?.includes("json")) return response;
    throw new PrismError(await response.json());
  },
});

/** Runs a command, passes on its output as it arrives, and returns how the command ended. */
export async function run(sandbox: string, argv: string[], onOutput: (data: Buffer) => void): Promise<ExecExit> {
  const { stream } = await exec({
    path: { sandbox },
    body: { argv, waitReady: true },
    // Otherwise the generated code repeats the request after each error, and so the command.
    onSseError: (error) => {
      throw error;
    },
  });
  for await (const event of stream) {
    if ("error" in event) throw new PrismError(event);
    if ("end" in event) break;
    if (event.output) onOutput(Buffer.from(event.output.data, "base64"));
    if (event.exit) return event.exit;
  }
  throw new Error("the stream has ended before the command");
}
