// Two workers, to which the primary process passes its connections.
import cluster from "node:cluster";

if (cluster.isPrimary) {
  cluster.fork();
  cluster.fork();
} else {
  await import("./app.mjs");
}
