"""Convert an audit export to PREMIS events: `python premis.py < audit.jsonl`."""

import json
import sys
from xml.sax.saxutils import escape

print('<premis:premis xmlns:premis="http://www.loc.gov/premis/v3" version="3.0">')
for line in sys.stdin:
    row = json.loads(line)["row"]
    if row is None:  # belongs to another service, or was deleted
        continue
    kind = "message-delivery-failure" if row["action"] == "dead_lettered" else row["action"]
    linked = f"{row.get('consumer', row['service'])}/{row.get('job_id', row['id'])}"
    print(f"""<premis:event>
  <premis:eventIdentifier>
    <premis:eventIdentifierType>audit_log</premis:eventIdentifierType>
    <premis:eventIdentifierValue>{row["id"]}</premis:eventIdentifierValue>
  </premis:eventIdentifier>
  <premis:eventType>{escape(kind)}</premis:eventType>
  <premis:eventDateTime>{row["at"]}</premis:eventDateTime>
  <premis:eventDetailInformation>
    <premis:eventDetail>{escape(row.get("reason", ""))} {escape(row["details"])}</premis:eventDetail>
  </premis:eventDetailInformation>
  <premis:eventOutcomeInformation>
    <premis:eventOutcome>{escape(row["action"])}</premis:eventOutcome>
  </premis:eventOutcomeInformation>
  <premis:linkingAgentIdentifier>
    <premis:linkingAgentIdentifierType>actor</premis:linkingAgentIdentifierType>
    <premis:linkingAgentIdentifierValue>{escape(row["actor"])}</premis:linkingAgentIdentifierValue>
  </premis:linkingAgentIdentifier>
  <premis:linkingObjectIdentifier>
    <premis:linkingObjectIdentifierType>job</premis:linkingObjectIdentifierType>
    <premis:linkingObjectIdentifierValue>{escape(linked)}</premis:linkingObjectIdentifierValue>
  </premis:linkingObjectIdentifier>
</premis:event>""")
print("</premis:premis>")
