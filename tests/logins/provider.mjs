// Runs oidc-provider on a free port of loopback, and prints its URL.
// Arguments: the method by which the client must authenticate, its secret, and a file of groups.
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import Provider from "oidc-provider";

const [method, secret, groupsFile] = process.argv.slice(2);
const server = createServer();
await new Promise((resolve) => server.listen(0, "127.0.0.1", resolve));
const issuer = `http://127.0.0.1:${server.address().port}`;

const provider = new Provider(issuer, {
  clients: [
    {
      client_id: "prism",
      ...(method === "none" ? {} : { client_secret: secret }),
      token_endpoint_auth_method: method,
      // A redirect URI on loopback of such a client may have any port.
      application_type: "native",
      redirect_uris: ["http://127.0.0.1/callback", "https://sandboxes.example.org/session/callback"],
      grant_types: [
        "authorization_code",
        "refresh_token",
        "urn:ietf:params:oauth:grant-type:device_code",
      ],
    },
  ],
  claims: { email: ["email", "email_verified"], profile: ["groups"] },
  features: { deviceFlow: { enabled: true } },
  rotateRefreshToken: true,
  findAccount: (_, accountId) => ({
    accountId,
    claims: () => ({
      sub: accountId,
      email: `${accountId}@example.org`,
      email_verified: true,
      groups: JSON.parse(readFileSync(groupsFile, "utf8")),
    }),
  }),
});
server.on("request", provider.callback());
console.log(issuer);
// The test holds the other end, so the provider never outlives it.
process.stdin.on("end", () => process.exit()).resume();
