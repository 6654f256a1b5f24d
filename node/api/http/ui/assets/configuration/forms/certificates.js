// The forms for the three kinds of certificates.
import { checkbox, mode, newRow, number, pem, section, select, strings, text } from "./controls.js";
import { isObject, read } from "./paths.js";

const KEY_TYPES = [["", "Default"], ["ec256", "ECDSA P-256"], ["ec384", "ECDSA P-384"], ["rsa2048", "RSA 2048"], ["rsa4096", "RSA 4096"]];
const CHALLENGES = [["", "Automatic"], ["http-01", "HTTP-01"], ["tls-alpn-01", "TLS-ALPN-01"], ["dns-01", "DNS-01"]];
const DNS_PROVIDERS = [["hook", "The servers' acme_dns_hook"], ["rfc2136", "Dynamic update (RFC 2136)"]];
const ALGORITHMS = [["", "Default"], ["hmac-sha256", "HMAC-SHA256"], ["hmac-sha384", "HMAC-SHA384"], ["hmac-sha512", "HMAC-SHA512"]];

const allowsDns = (challenge) => !challenge || challenge === "dns-01";
const usesDns = (entry) => entry.Challenge === "dns-01" || isObject(entry.DNS);
const usesRfc2136 = (entry) => isObject(read(entry, "DNS.RFC2136"));

function setChallenge(entry, chosen) {
  if (!allowsDns(chosen)) delete entry.DNS;
}

function setDnsProvider(entry, chosen) {
  const { RFC2136, ...others } = entry.DNS ?? {};
  if (chosen === "none") delete entry.DNS;
  else entry.DNS = chosen === "rfc2136" ? { ...others, RFC2136: RFC2136 ?? { Algorithm: "hmac-sha256" } } : others;
}

const DNS_PROVIDER = {
  current: (entry) => (usesRfc2136(entry) ? "rfc2136" : usesDns(entry) ? "hook" : "none"),
  changed: setDnsProvider,
  restores: { DNS: String },
};

export const INLINE_CERTIFICATE = {
  fresh: () => ({}),
  controls: [
    pem("Certificate", "Certificate chain", { required: true, placeholder: "-----BEGIN CERTIFICATE-----" }),
    pem("PrivateKey", "Private key", { required: true, secret: true, lines: 4, hint: "Stored encrypted, and never shown again." }),
  ],
};

export const FILE_SYSTEM_CERTIFICATE = {
  controls: [
    text("Certificate", "Certificate file", { required: true, size: "full", hint: "An absolute path on each gateway's host" }),
    text("PrivateKey", "Private key file", { required: true, size: "full" }),
  ],
};

export const ACME_CERTIFICATE = {
  fresh: () => ({}),
  controls: [
    strings("Hosts", "Hostnames", { required: true, size: "full", hint: "Separated by commas. A wildcard such as *.example.com requires DNS-01." }),
    text("Email", "Contact email", { size: "full" }),
    checkbox("TermsAgreed", "I accept the CA's terms of service"),
    text("Directory", "ACME directory URL", { size: "full", placeholder: "Let's Encrypt", hint: "The CA that issues the certificate" }),
    select("Challenge", "Challenge", CHALLENGES, { changed: setChallenge, restores: { DNS: allowsDns } }),
    mode("DNS provider", [["none", "None"], ...DNS_PROVIDERS], { ...DNS_PROVIDER, when: (entry) => !entry.Challenge }),
    mode("DNS provider", DNS_PROVIDERS, { ...DNS_PROVIDER, when: (entry) => entry.Challenge === "dns-01" }),
    number("DNS.PropagationSeconds", "Propagation time in seconds", { when: usesDns, size: "", placeholder: "30", changed: (entry) => (entry.DNS ??= {}) }),
    newRow("", { when: usesRfc2136 }),
    text("DNS.RFC2136.Server", "Name server", { when: usesRfc2136, required: true, placeholder: "ns1.example.com" }),
    text("DNS.RFC2136.Zone", "Zone", { when: usesRfc2136 }),
    newRow("", { when: usesRfc2136 }),
    text("DNS.RFC2136.KeyName", "TSIG key name", { when: usesRfc2136, required: true }),
    select("DNS.RFC2136.Algorithm", "TSIG algorithm", ALGORITHMS, { when: usesRfc2136 }),
    text("DNS.RFC2136.Secret", "TSIG secret", { when: usesRfc2136, required: true, secret: true, size: "full", hint: "In base64. Stored encrypted, and never shown again." }),
    section("Private CA, external account and key type", [
      pem("DirectoryCACert", "Root certificate", { lines: 4, hint: "Verifies the ACME directory's HTTPS certificate, if the system does not trust it." }),
      text("ExternalAccount.KeyID", "External account key ID"),
      text("ExternalAccount.HMACKey", "External account HMAC key", { secret: true }),
      select("KeyType", "Key type", KEY_TYPES),
    ]),
  ],
};
