"""Verify an audit export without the harness: `python check_export.py < audit.jsonl`."""

import base64
import hashlib
import json
import sys

rows, head, waiting = 0, None, []
for text in sys.stdin:
    line = json.loads(text)
    if parts := line.get("message"):  # with --messages
        hashes = [hashlib.sha256(base64.b64decode(part)).digest() for part in parts.values()]
        if hashlib.sha256(b"".join(hashes)).hexdigest() != line["row"]["message_sha256"]:
            sys.exit(f"row {line['id']} has a modified message")
    if line["hash"] is None:
        waiting.append(line["id"])
        continue
    digest = line.get("digest")
    if line["row"]:
        canonical = json.dumps(line["row"], sort_keys=True, separators=(",", ":"), ensure_ascii=False)
        digest = hashlib.sha256(canonical.encode()).hexdigest()
    made = hashlib.sha256(bytes.fromhex((line["previous"] or "") + digest)).hexdigest()
    if waiting or made != line["hash"] or (rows and line["previous"] != head):
        sys.exit(f"row {[*waiting, line['id']][0]} does not match its seal, or earlier rows are missing")
    rows, head = rows + 1, line["hash"]
print(f"{rows} rows match their seals, {len(waiting)} not sealed yet; head {head}")
