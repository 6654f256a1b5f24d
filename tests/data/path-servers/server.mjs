// Responds with the paths that Node's URL parser and path functions make of a request.
import { createServer } from "node:http";
import { posix } from "node:path";
import { unescape } from "node:querystring";

createServer((request, response) => {
  const parsed = URL.parse(request.url, "http://app")?.pathname ?? request.url;
  response.end([unescape(parsed), posix.normalize(unescape(request.url))].join("\x01"));
}).listen(Number(process.argv[2]), "127.0.0.1");
