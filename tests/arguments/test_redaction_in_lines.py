"""A credential is masked wherever it stands in a long text, although most patterns search only some of its lines."""

import pytest

from harness.arguments.redaction import MASK, mask_text

FRAME = "  File \"shop/tasks.py\", line 7, in pay\n    charge(amount=total, currency='EUR')\n"


@pytest.mark.parametrize(
    "template",
    [
        "GET /pay?token={}",
        "user=ann password={}",
        "secret='{}'",
        "'secret': b'{}'",
        'secret="{}"',
        '"secret":"{}"',
        "Basic {}",
        "Bearer {}",
        "X-Api-Key: {}",
        "https://example.org/reset/{}",
        "url: /reset/{}",
        '<input name="token"\n type="hidden" value="{}">',
    ],
)
def test_credential_is_masked_in_the_first_a_middle_and_the_last_line(template):
    def build(value):
        line = template.format(value)
        return f"{line}\n{FRAME}{line}\n{line}\r\n{FRAME}{line}"

    assert mask_text(build("dummy7Qx2Lm9Zk4Vb8Nc1Rt5")) == build(MASK)
