// Responds with the paths that Node's URL parser and path functions make of a request.
import { createServer } from "node:http";
import { posix } from "node:path";
import { unescape } from "node:querystring";

createServer((request, response) => {
  const parsed = URL.parse(request.url, "http://app")?.pathname ?? request.url;
  const paths = [unescape(parsed), posix.normalize(unescape(request.url))];
  // Express removes the mount point from the URL that a handler gets.
  const mounted = request.url.startsWith("/files/") && URL.parse(request.url.slice("/files".length), "http://app");
  if (mounted) paths.push(`/files${unescape(mounted.pathname)}`);
  response.end(paths.join("\x01"));
}).listen(Number(process.argv[2]), "127.0.0.1");
