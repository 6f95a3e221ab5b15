// What the access policy allows this tab to do.

import { get } from "./api.js";

const PERMISSION_NAMES = { read_data: "read data", change: "make changes" };

let session = { permissions: [], backups: false };

export async function loadSession(signal) {
  session = await get("session", {}, signal);
}

export function clearSession() {
  session = { permissions: [], backups: false };
}

/** Whether the session has `view`, `read_data` or `change`. */
export function can(permission) {
  return session.permissions.includes(permission);
}

export function offersBackups() {
  return session.backups;
}

/** Returns a sentence if the session lacks a permission, and otherwise `undefined`. */
export function whyNot(permission) {
  if (can(permission)) {
    return undefined;
  }
  return `You do not have permission to ${PERMISSION_NAMES[permission]}.`;
}
