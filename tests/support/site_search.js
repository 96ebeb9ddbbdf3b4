// Usage: node site_search.js SITE QUERY...
// Runs the built site's own search worker and prints, as JSON, the first page that each query finds.
const fs = require("fs");
const path = require("path");
const vm = require("vm");

const [site, ...queries] = process.argv.slice(2);
const workers = path.join(site, "assets", "javascripts", "workers");
const script = fs.readdirSync(workers).find((name) => /^search.*\.min\.js$/.test(name));

let listener, reply;
globalThis.self = globalThis;
globalThis.addEventListener = (_, callback) => (listener = callback);
globalThis.postMessage = (message) => (reply = message);
vm.runInThisContext(fs.readFileSync(path.join(workers, script), "utf8"));

const SETUP = 0;
const QUERY = 2;

(async () => {
  const index = JSON.parse(fs.readFileSync(path.join(site, "search", "search_index.json"), "utf8"));
  await listener({ data: { type: SETUP, data: { ...index, options: { suggest: false } } } });
  const found = {};
  for (const query of queries) {
    await listener({ data: { type: QUERY, data: query } });
    found[query] = reply.data.items[0]?.[0].location.split("#")[0] ?? null;
  }
  console.log(JSON.stringify(found));
})();
