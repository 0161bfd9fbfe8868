// Bundles the console into index.html and content-hashed files in assets/.
import { existsSync, mkdirSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { basename, join } from "node:path";
import { gzipSync } from "node:zlib";
import { build } from "esbuild";

/** Maximum compressed size of the initial page load. */
const FIRST_LOAD_BYTES_MAX = 100_000;

const out = process.argv[2];
const { outputFiles, metafile } = await build({
  entryPoints: ["src/main.tsx", "src/icon.svg"],
  outdir: "assets",
  entryNames: "[name]-[hash]",
  loader: { ".svg": "copy" },
  format: "esm",
  target: "es2023",
  bundle: true,
  splitting: true,
  minify: true,
  metafile: true,
  preserveSymlinks: true,
  write: false,
});

const named = (pattern) => Object.keys(metafile.outputs).find((name) => pattern.test(name));
const [script, style, icon] = [/\/main-.*\.js$/, /\/main-.*\.css$/, /\/icon-.*\.svg$/].map(named);
const shared = metafile.outputs[script].imports
  .filter((i) => i.kind === "import-statement")
  .map((i) => i.path);
const head = [
  `<link rel="icon" href="/${icon}" />`,
  `<link rel="stylesheet" href="/${style}" />`,
  ...shared.map((path) => `<link rel="modulepreload" href="/${path}" />`),
  `<script type="module" src="/${script}"></script>`,
];
const page = readFileSync("src/index.html", "utf8").replace("<!-- assets -->", head.join("\n    "));

const files = new Map(
  outputFiles.map((file) => [`assets/${basename(file.path)}`, Buffer.from(file.contents)]),
);
files.set("index.html", Buffer.from(page));

const first = ["index.html", script, style, ...shared].reduce(
  (n, name) => n + gzipSync(files.get(name)).length,
  0,
);
if (first > FIRST_LOAD_BYTES_MAX) throw new Error(`the first load has grown to ${first} bytes`);

mkdirSync(join(out, "assets"), { recursive: true });
for (const [name, bytes] of files) {
  const path = join(out, name);
  if (!existsSync(path) || !bytes.equals(readFileSync(path))) writeFileSync(path, bytes);
}
for (const name of readdirSync(join(out, "assets"))) {
  if (!files.has(`assets/${name}`)) rmSync(join(out, "assets", name));
}
console.log(`console: the first load is ${Math.ceil(first / 1000)} kB`);
