// The forms for the three kinds of certificates.
import { checkbox, pem, section, select, strings, text } from "./controls.js";

const KEY_TYPES = [["", "Default"], ["ec256", "ECDSA P-256"], ["ec384", "ECDSA P-384"], ["rsa2048", "RSA 2048"], ["rsa4096", "RSA 4096"]];
const CHALLENGES = [["", "Automatic"], ["http-01", "HTTP-01"], ["tls-alpn-01", "TLS-ALPN-01"], ["dns-01", "DNS-01"]];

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
    section("CA, challenge and key", [
      text("Directory", "ACME directory URL", { size: "full", placeholder: "Let's Encrypt" }),
      select("Challenge", "Challenge", CHALLENGES),
      select("KeyType", "Key type", KEY_TYPES),
    ]),
  ],
};
