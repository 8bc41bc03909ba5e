// Rooms of tic-tac-toe over WebSockets, at /ROOM?player=NAME. The first two players get X and O.

import { createServer } from "node:http";
import { Keys } from "mandoline-keys";
import { type WebSocket, WebSocketServer } from "ws";

const LINES = ["012", "345", "678", "036", "147", "258", "048", "246"].map((line) => [...line].map(Number));

/** All that moves with a room. Sockets do not: the gate closes them, and the players reconnect. */
interface Game {
  players: string[];
  /** A free cell has its number, from 1 to 9. */
  cells: string[];
}

class Room {
  readonly #sockets = new Set<WebSocket>();

  constructor(readonly game: Game) {}

  join(player: string, socket: WebSocket): void {
    const { players } = this.game;
    if (players.length < 2 && !players.includes(player)) players.push(player);
    this.#sockets.add(socket);
    socket.on("close", () => this.#sockets.delete(socket));
    socket.on("error", () => socket.terminate());
    socket.on("message", (cell) => this.#play(player, String(cell)));
    this.#sendBoard();
  }

  #play(player: string, cell: string): void {
    const { players, cells } = this.game;
    const mark = this.#nextMark();
    const isAllowed = !this.#result() && "XO"[players.indexOf(player)] === mark;
    if (isAllowed && /^\d$/.test(cell) && cells.includes(cell)) cells[cells.indexOf(cell)] = mark;
    this.#sendBoard();
  }

  #sendBoard(): void {
    const rows = [0, 3, 6].map((first) => this.game.cells.slice(first, first + 3).join(""));
    const text = `${rows.join(" ")}: ${this.#result() ?? `${this.#nextMark()} is next`}`;
    for (const socket of this.#sockets) socket.send(text);
  }

  #nextMark(): string {
    return this.#freeCells() % 2 === 1 ? "X" : "O";
  }

  #result(): string | undefined {
    const { cells } = this.game;
    const won = LINES.find(([a, b, c]) => cells[a] === cells[b] && cells[b] === cells[c]);
    if (won) return `${cells[won[0]]} has won`;
    return this.#freeCells() === 0 ? "a draw" : undefined;
  }

  #freeCells(): number {
    return this.game.cells.filter(Number).length;
  }
}

const rooms = new Keys<Room>({
  format: 1,
  load: () => new Room({ players: [], cells: [..."123456789"] }),
  pack: (room) => JSON.stringify(room.game),
  unpack: (bytes) => new Room(JSON.parse(bytes.toString())),
});

const sockets = new WebSocketServer({ noServer: true, maxPayload: 100 });
const server = createServer((request, response) => {
  if (!rooms.answerGate(request, response)) response.end("open a WebSocket at /ROOM?player=NAME\n");
});
server.on("upgrade", async (request, connection, head) => {
  connection.on("error", () => connection.destroy());
  try {
    const { searchParams } = new URL(request.url ?? "", "http://server");
    const room = await rooms.get(request);
    sockets.handleUpgrade(request, connection, head, (socket) => room.join(searchParams.get("player") ?? "", socket));
  } catch (error) {
    console.error(`cannot open ${request.url}:`, error);
    connection.end("HTTP/1.1 500 Internal Server Error\r\ncontent-length: 0\r\n\r\n");
  }
});
server.listen(Number(process.env.PORT), process.env.HOST);
