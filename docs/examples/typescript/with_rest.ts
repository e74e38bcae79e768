import {
  createSandbox, createSnapshot, deleteSandbox, deleteSnapshot, forkSandbox, readFile, writeFile,
} from "./client";
import { PrismError, run } from "./prism";

const print = (data: Buffer) => process.stdout.write(data);

const { data: sandbox } = await createSandbox({
  body: { spec: { limits: { memoryBytes: 512 * 2 ** 20 }, ttl: "600s" }, waitUntil: "WAIT_UNTIL_READY" },
});
const path = { sandbox: sandbox.id };
try {
  await writeFile({ path, query: { path: "/workspace/hello.py" }, body: new Blob(["print(6 * 7)"]) });
  const exit = await run(sandbox.id, ["python3", "hello.py"], print); // 42
  console.log(exit.exitCode); // 0

  // Write and read a binary file.
  const query = { path: "/workspace/data.bin" };
  const { data: info } = await writeFile({ path, query, body: new Blob([new Uint8Array([0, 128, 255])]) });
  console.log(info.sizeBytes); // 3
  const { data: file } = await readFile({ path, query });
  console.log(new Uint8Array(await file.arrayBuffer()).join()); // 0,128,255

  // Save a snapshot, and start another sandbox from it.
  const { data: snapshot } = await createSnapshot({ body: { sandbox: sandbox.id } });
  const { data: copy } = await createSandbox({ body: { spec: { image: `snapshot://${snapshot.name}`, ttl: "600s" } } });
  await run(copy.id, ["python3", "hello.py"], print); // 42
  await deleteSandbox({ path: { sandbox: copy.id } });
  await deleteSnapshot({ path: { name: snapshot.name } });

  // Or fork the sandbox in one call.
  const { data: forks } = await forkSandbox({ path, body: { count: 2 } });
  for (const fork of forks.sandboxes) {
    await run(fork.id, ["ls", "data.bin"], print); // data.bin
    await deleteSandbox({ path: { sandbox: fork.id } });
  }

  // A call that fails throws an error. A command that fails does not: check its exit code.
  try {
    await readFile({ path, query: { path: "/missing" } });
  } catch (error) {
    if (!(error instanceof PrismError)) throw error;
    console.log(error.reason); // FILE_NOT_FOUND
  }
} finally {
  await deleteSandbox({ path });
}
