// `node tasks.mjs ASSIGNER JOB COUNT`: keeps the sessions of that many tasks open, and discards all replies.
// An agent would need a thread and a copy of the assignment for each task, and so slow down the timed work.
import { connect } from "node:http2";

const [assigner, job, count] = process.argv.slice(2);

/** Encodes a field of task.proto that has a text or a message of under 128 bytes. */
function field(number, ...parts) {
  const bytes = Buffer.concat(parts.map((part) => Buffer.from(part)));
  return Buffer.concat([Buffer.from([(number << 3) | 2, bytes.length]), bytes]);
}

const frame = (message) => Buffer.concat([Buffer.from([0, 0, 0, 0, message.length]), message]);
const INCARNATION_1 = [0x11, 1, 0, 0, 0, 0, 0, 0, 0];
const CAPACITY_1000 = [0x30, 0xe8, 0x07];
const HEARTBEAT = frame(field(3));

let connection;
for (let number = 0; number < Number(count); number++) {
  // An assigner limits the streams of one connection.
  if (number % 50 === 0) connection = connect(`http://${assigner}`);
  const session = connection.request({
    ":method": "POST",
    ":path": "/mandoline.v1.Tasks/Session",
    "content-type": "application/grpc",
  });
  const address = `127.0.0.1:${10_000 + number}`;
  const info = field(2, field(1, `task-${number}`), INCARNATION_1, field(3, address), CAPACITY_1000);
  session.resume().write(frame(field(1, field(1, job), info)));
  setInterval(() => session.write(HEARTBEAT), 5000);
}
