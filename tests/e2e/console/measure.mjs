// The browser driver for `cargo xtask bench console`. Prints its results as JSON. Usage: measure.mjs LINK
// CHROMIUM.
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";

// The test tools are dependencies of the console's npm package.
const require = createRequire(new URL("../../../control-plane/console/web/", import.meta.url));
const { chromium } = require("playwright-core");

/** The timeout for all waits. */
const TIMEOUT_MS = 180_000;
/** Number of table pages to visit before measuring memory. */
const PAGES = 20;

const [link, executablePath] = process.argv.slice(2);
const browser = await chromium.launch({ executablePath, timeout: TIMEOUT_MS });
const context = await browser.newContext({
  ignoreHTTPSErrors: true,
  locale: "en-US",
  viewport: { width: 1280, height: 720 },
});
context.setDefaultTimeout(TIMEOUT_MS);
const page = await context.newPage();

/** Waits for the next table response that satisfies a condition. */
const table = (holds = () => true) =>
  page.waitForResponse(
    async (response) =>
      response.url().includes("/kontiki/v1/table") &&
      response.ok() &&
      (await response.json().then(holds, () => false)),
  );

async function milliseconds(work) {
  const begin = performance.now();
  await work();
  return performance.now() - begin;
}

const rows = () =>
  page
    .getByRole("link", { name: /^web-\d+$/ })
    .first()
    .waitFor();
const visit = (path) => page.goto(new URL(path, link).href).then(rows);

/** Non-file-backed memory of the largest renderer, as in Chromium's task manager. */
async function tabMegabytes() {
  const { processInfo } = await (await browser.newBrowserCDPSession()).send("SystemInfo.getProcessInfo");
  const kilobytes = ({ id }) =>
    [
      ...readFileSync(`/proc/${id}/status`, "utf8").matchAll(/^(?:RssAnon|RssShmem|VmSwap):\s+(\d+)/gm),
    ].reduce((sum, [, size]) => sum + Number(size), 0);
  return (Math.max(...processInfo.filter(({ type }) => type === "renderer").map(kilobytes)) * 1024) / 1e6;
}

try {
  const network = await context.newCDPSession(page);
  let bytes = 0;
  network.on("Network.loadingFinished", ({ encodedDataLength }) => (bytes += encodedDataLength));
  await network.send("Network.enable");

  // Sign in directly at the table, so that the first load covers the sign-in and the first rows.
  await visit(`/r/core/pods${new URL(link).hash}`);
  const figures = { firstLoad: bytes / 1000 };
  figures.firstRows = await milliseconds(() => page.reload().then(rows));
  figures.sorted = await milliseconds(async () => {
    const [complete, shown] = [table(({ pending }) => !pending), () => visit("/r/core/pods?sort=Status")];
    figures.sortedRows = await milliseconds(shown);
    await complete;
  });
  const refreshed = await table();
  await refreshed.finished();
  figures.refresh = refreshed.request().timing().responseEnd;
  for (let turned = 1; turned <= PAGES; turned++) {
    const next = page.getByRole("button", { name: "Next", exact: true });
    if (!(await next.count()) || (await next.isDisabled())) break;
    await next.click();
    await page.getByText(new RegExp(`^${(turned * 100 + 1).toLocaleString("en-US")}–`)).waitFor();
  }
  figures.search = await milliseconds(() =>
    Promise.all([
      table(({ matched, total }) => matched < total),
      page.getByLabel("Filter").fill("crashloop"),
    ]),
  );
  figures.tab = await tabMegabytes();
  console.log(JSON.stringify(figures));
} finally {
  await browser.close();
}
