// Reads the settings that the shipped systemd units give to their processes.

import { readFileSync } from "node:fs";
import { join } from "node:path";

/**
 * Returns the variables of a unit's `Environment=` lines.
 * @param {string} folder
 * @param {string} unit
 * @returns {Record<string, string>}
 */
export function unitVariables(folder, unit) {
  const text = [`${unit}.service`, "common.conf"].map((file) => readFileSync(join(folder, file), "utf8")).join("\n");
  const settings = [...text.matchAll(/^Environment=(.+)$/gm)].flatMap(([, line]) => line.trim().split(/\s+/));
  return Object.fromEntries(
    settings.map((setting) => {
      const parts = setting.match(/^(\w+)=([^"'%\\]*)$/);
      if (!parts) throw new Error(`cannot read ${setting} in ${unit}: quotes and specifiers are not supported`);
      return parts.slice(1);
    }),
  );
}
