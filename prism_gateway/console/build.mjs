// Builds the web console into prism_gateway/console/dist, from where the gateway serves it.
import { createHash } from "node:crypto";
import { copyFileSync, mkdirSync, readFileSync, readdirSync, rmSync, writeFileSync } from "node:fs";
import { basename, dirname, join } from "node:path";
import { fileURLToPath } from "node:url";
import { gzipSync } from "node:zlib";
import { build } from "esbuild";

const here = dirname(fileURLToPath(import.meta.url));
const target = join(here, "dist");
const SIZE_MAX = 500_000;

rmSync(target, { recursive: true, force: true });
mkdirSync(target, { recursive: true });
const { metafile } = await build({
  absWorkingDir: here,
  entryPoints: { console: "src/main.tsx" },
  bundle: true,
  splitting: true, // The terminal is loaded only when somebody opens one.
  format: "esm",
  minify: true,
  legalComments: "none",
  target: "es2022",
  jsx: "automatic",
  jsxImportSource: "preact",
  outdir: join(target, "assets"),
  chunkNames: "[name]-[hash]",
  logLevel: "warning",
  metafile: true,
});
// Otherwise the browser finds the files that the first script imports only after it has loaded it.
const first = Object.values(metafile.outputs).find((each) => each.entryPoint === "src/main.tsx");
const links = first.imports
  .filter((each) => each.kind === "import-statement")
  .map((each) => `    <link rel="modulepreload" href="/assets/${basename(each.path)}">\n`);
const page = readFileSync(join(here, "index.html"), "utf8");
writeFileSync(join(target, "index.html"), page.replace("  </head>", `${links.join("")}  </head>`));
copyFileSync(join(here, "icon.svg"), join(target, "assets", "icon.svg"));

// A test compares this with the sources, so that nobody forgets to build.
const names = ["index.html", "icon.svg", "build.mjs", "package-lock.json"];
for (const entry of readdirSync(join(here, "src"), { recursive: true, withFileTypes: true })) {
  if (entry.isFile()) names.push(join(entry.parentPath, entry.name).slice(here.length + 1));
}
const hash = createHash("sha256");
for (const name of names.sort()) {
  const content = readFileSync(join(here, name));
  hash.update(`${name} ${content.length}\n`).update(content);
}
writeFileSync(join(target, "sources.sha256"), `${hash.digest("hex")}\n`);

let size = 0;
for (const name of readdirSync(join(target, "assets"))) {
  size += gzipSync(readFileSync(join(target, "assets", name))).length;
}
if (size > SIZE_MAX) throw new Error(`the assets have ${size} bytes, more than ${SIZE_MAX}`);
console.log(`prism_gateway/console/dist: ${Math.round(size / 1000)} kB compressed`);
