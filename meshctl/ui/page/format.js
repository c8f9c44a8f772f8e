/** Formats numbers in the units that meshctl's tables use. */

const NUMBER = new Intl.NumberFormat("en");

// Swedish dates have the ISO 8601 form.
const TIME = new Intl.DateTimeFormat("sv", { dateStyle: "short", timeStyle: "medium" });

/** @type {(value: number) => string} */
export const number = (value) => NUMBER.format(value);

/** @type {(value: number, noun: string) => string} */
export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;

/** @type {(share: number | null | undefined) => string} */
export const percent = (share) => (typeof share === "number" ? `${(share * 100).toFixed(1)}%` : "");

/** @type {(unixSeconds: number) => string} */
export const time = (unixSeconds) => TIME.format(unixSeconds * 1000);

/** @param {number | null | undefined} microseconds */
export function roundTrip(microseconds) {
  if (typeof microseconds !== "number") return "";
  return `${(microseconds / 1000).toFixed(microseconds < 1e4 ? 2 : microseconds < 1e5 ? 1 : 0)} ms`;
}

/** @param {number} value */
export function bytes(value) {
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), 5);
  return power === 0 ? `${value} B` : `${(value / 1024 ** power).toFixed(1)} ${"KMGTP"[power - 1]}iB`;
}

/** @param {number} seconds */
export function age(seconds) {
  const minutes = Math.floor(seconds / 60);
  const hours = Math.floor(minutes / 60);
  if (hours >= 24) return `${Math.floor(hours / 24)} d ${hours % 24} h`;
  if (hours >= 1) return `${hours} h ${minutes % 60} min`;
  return minutes >= 1 ? `${minutes} min` : `${Math.floor(seconds)} s`;
}

/**
 * The first items of a list, and the number of the others.
 * @type {(items: string[], limit: number, separator?: string) => string}
 */
export const list = (items, limit, separator = ", ") =>
  [...items.slice(0, limit), ...(items.length > limit ? [`${number(items.length - limit)} more`] : [])].join(separator);
