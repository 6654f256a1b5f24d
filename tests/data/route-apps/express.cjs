// Usage: node express.cjs PORT RECORD
const fs = require("node:fs");
const express = require("express");

const [port, record] = process.argv.slice(2);
const handler = (name) => (request, response) => {
  fs.appendFileSync(record, `${name} ${request.get("x-call")}\n`);
  response.send(name);
};

const app = express();
app.get("/users/export", handler("export"));
app.get("/users/:id", handler("user"));
app.get("/orders/:id/invoice", handler("invoice"));
app.get("/report", handler("report"));
app.use("/admin", express.Router().get("/", handler("admin")).get("/keys", handler("admin")));
app.listen(Number(port), "127.0.0.1");
