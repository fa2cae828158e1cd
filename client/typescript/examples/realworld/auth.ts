/** Password hashes, and the signed tokens (JWTs) that stand for a login. */

import { createHmac, randomBytes, scrypt, timingSafeEqual } from "node:crypto";
import { promisify } from "node:util";

const TOKEN_LIFETIME_S = 7 * 24 * 60 * 60;

function same(a: string, b: string): boolean {
  const [left, right] = [Buffer.from(a), Buffer.from(b)];
  return left.length === right.length && timingSafeEqual(left, right);
}

export async function hashPassword(password: string, salt = randomBytes(16).toString("hex")) {
  const hash = (await promisify(scrypt)(password, salt, 32)) as Buffer;
  return `${salt}.${hash.toString("hex")}`;
}

export async function checkPassword(password: string, stored: string): Promise<boolean> {
  return same(stored, await hashPassword(password, stored.split(".")[0]));
}

const encode = (value: object) => Buffer.from(JSON.stringify(value)).toString("base64url");
const sign = (secret: string, text: string) =>
  `${text}.${createHmac("sha256", secret).update(text).digest("base64url")}`;

export function issueToken(secret: string, userId: string): string {
  const claims = { sub: userId, exp: Math.floor(Date.now() / 1000) + TOKEN_LIFETIME_S };
  return sign(secret, `${encode({ alg: "HS256", typ: "JWT" })}.${encode(claims)}`);
}

/** The user's id, if the token is valid. */
export function verifyToken(secret: string, token: string): string | undefined {
  const [header = "", claims = ""] = token.split(".");
  if (!same(token, sign(secret, `${header}.${claims}`))) return undefined;
  const text = Buffer.from(claims, "base64url").toString();
  const { sub, exp } = JSON.parse(text) as { sub: string; exp: number };
  return exp > Date.now() / 1000 ? sub : undefined;
}
