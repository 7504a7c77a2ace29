// Formats the values of a status document, any of which may be missing.

export const DASH = "–";
export const map = (value) => (value !== null && typeof value === "object" && !Array.isArray(value) ? value : {});
export const list = (value) => (Array.isArray(value) ? value : []);
export const isNumber = (value) => typeof value === "number" && Number.isFinite(value);
export const text = (value) => (value === null || value === undefined || value === "" ? DASH : String(value));

export const byName = new Intl.Collator("en", { numeric: true });

export function entries(value) {
  return Object.entries(map(value)).map(([name, inner]) => [name, map(inner)]).sort(([a], [b]) => byName.compare(a, b));
}

// Returns the tables that belong to clients, and not to a run, as [name, entry].
export const clientTables = (status) => entries(map(status.map).tables).filter(([, entry]) => entry.run === null);

const grouped = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
export const count = (value) => (isNumber(value) ? grouped.format(value) : DASH);
export const loss = (value) => (isNumber(value) ? value.toPrecision(3) : DASH);
const compact = new Intl.NumberFormat("en", { maximumSignificantDigits: 3, notation: "compact" });
const isTiny = (value) => value !== 0 && Math.abs(value) < 1e-4;
export const short = (value) => (!isNumber(value) ? DASH : isTiny(value) ? Number(value.toPrecision(3)).toExponential() : compact.format(value));
export const speed = (value) => (value < 10 ? short(value) : count(value));
export const mean = (value) => (isNumber(value) ? value.toFixed(value < 10 ? 2 : 0) : DASH);
export const percent = (value) => (isNumber(value) ? `${(100 * value).toFixed(value < 1 ? 1 : 0)} %` : DASH);

export const capitalized = (words) => words.replace(/^./, (first) => first.toUpperCase());
export const counted = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;
export const timeOfDay = (seconds) => (isNumber(seconds) ? new Date(1000 * seconds).toLocaleTimeString("en-GB") : DASH);

export function duration(seconds) {
  if (!isNumber(seconds)) return DASH;
  if (seconds < 60) return `${seconds.toFixed(seconds < 10 ? 1 : 0)} s`;
  const minutes = Math.floor(seconds / 60);
  if (minutes < 60) return `${minutes} min ${Math.floor(seconds % 60)} s`;
  const hours = Math.floor(minutes / 60);
  return hours < 48 ? `${hours} h ${minutes % 60} min` : `${Math.floor(hours / 24)} d ${hours % 24} h`;
}

// Formats an elapsed time: 0:07, 12:30, 1:02:03.
export function clock(seconds) {
  if (!isNumber(seconds)) return DASH;
  const total = Math.floor(seconds);
  const pad = (value) => String(value).padStart(2, "0");
  const hours = Math.floor(total / 3600);
  const minutes = Math.floor(total / 60) % 60;
  return hours > 0 ? `${hours}:${pad(minutes)}:${pad(total % 60)}` : `${minutes}:${pad(total % 60)}`;
}

export function bytes(value) {
  if (!isNumber(value)) return DASH;
  let size = value;
  for (const unit of ["B", "KiB", "MiB", "GiB"]) {
    if (size < 1024) return `${size.toFixed(unit === "B" || size >= 100 ? 0 : 1)} ${unit}`;
    size /= 1024;
  }
  return `${size.toFixed(1)} TiB`;
}

const ADDRESS = /^(\[[0-9a-f:.%]+\]|[\w.-]+):(\d{1,5})$/i;
const hostAndPort = (address) => ADDRESS.exec(String(address ?? ""))?.slice(1) ?? [];
const isLoopback = (host) => /^(localhost|127\.[\d.]+|\[::1\])$/i.test(host);

// Returns the URL of a member's status page, or null if this browser cannot reach it. A loopback page is
// reachable only if the browser connected over loopback and the member is on the same host as this peer.
// If the browser uses another port than this peer serves, it has come through a tunnel from another machine.
export function statusUrl(status, name) {
  const member = map(map(status.members)[name]);
  const [host, port] = hostAndPort(member.status);
  if (host === undefined) return null;
  if (isLoopback(host)) {
    const [memberHost] = hostAndPort(member.address);
    const [peerHost] = hostAndPort(map(status.peer).address);
    const sameHost = memberHost === peerHost || (isLoopback(memberHost) && isLoopback(peerHost));
    if (!isLoopback(location.hostname) || !sameHost) return null;
    const [, ownPort] = hostAndPort(map(map(status.members)[map(status.peer).name]).status);
    if (ownPort !== undefined && ownPort !== (location.port || "80")) return null;
  }
  return withToken(`http://${host}:${port}/`);
}

// Adds this page's token, if it has one, to a URL. The peers of a cluster share their token.
export function withToken(url) {
  const token = new URLSearchParams(location.search).get("token");
  return token === null ? url : `${url}?token=${encodeURIComponent(token)}`;
}
