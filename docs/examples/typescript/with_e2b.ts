import { CommandExitError, Sandbox } from "e2b";

const sandbox = await Sandbox.create({ timeoutMs: 600_000 });
try {
  await sandbox.files.write("hello.py", "print(6 * 7)");
  const result = await sandbox.commands.run("python3 hello.py");
  console.log(result.stdout.trim()); // 42

  // Stream the output.
  await sandbox.commands.run("echo one; echo two", { onStdout: (text) => void process.stdout.write(text) });

  // Write and read a binary file.
  await sandbox.files.write("data.bin", new Uint8Array([0, 128, 255]).buffer);
  const bytes = await sandbox.files.read("data.bin", { format: "bytes" });
  console.log(bytes.join()); // 0,128,255

  // Save a snapshot, and start another sandbox from it.
  const { snapshotId } = await sandbox.createSnapshot();
  const copy = await Sandbox.create(snapshotId);
  console.log(await copy.files.read("hello.py")); // print(6 * 7)
  await copy.kill();
  await Sandbox.deleteSnapshot(snapshotId);

  // Or fork the sandbox in one call.
  for (const fork of await sandbox.fork({ count: 2 })) {
    if (fork instanceof Error) throw fork;
    console.log(await fork.files.exists("data.bin")); // true
    await fork.kill();
  }

  // A command that fails throws an error.
  try {
    await sandbox.commands.run("exit 3");
  } catch (error) {
    if (!(error instanceof CommandExitError)) throw error;
    console.log(error.exitCode); // 3
  }
} finally {
  await sandbox.kill();
}
