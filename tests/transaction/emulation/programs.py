"""Random programs that interleave three sessions."""

from contextlib import ExitStack

from sqlalchemy import text

STATEMENTS = {
    "insert": "INSERT INTO notes (text) VALUES (:label || coalesce(current_setting('app.tenant', true), ''))",
    "call": "SELECT 1 WHERE add_note(:label)::text = ''",
    "read": "SELECT id FROM notes LIMIT 1",
    "count": "SELECT count(*) FROM notes",
    "set local": "SELECT set_config('app.tenant', :label, true)",
    "set": "SELECT set_config('app.tenant', :label, false)",
}
STEPS = (*STATEMENTS, "insert", "commit", "commit", "rollback", "nest", "release", "undo")


def run_program(program, shop):
    with ExitStack() as stack:
        sessions = [stack.enter_context(shop.Session()) for _ in range(3)]
        for position, (number, step) in enumerate(program):
            session = sessions[number]
            nested = session.get_nested_transaction()
            if step in STATEMENTS:
                session.execute(text(STATEMENTS[step]), {"label": f"[{position}]"})
            elif step == "nest":
                session.begin_nested()
            elif step in ("commit", "rollback"):
                getattr(session, step)()
            elif nested is not None:
                (nested.commit if step == "release" else nested.rollback)()
        for session in sessions:
            session.commit()


def make_program(chance):
    program, number = [], 0
    for _ in range(12):
        number = chance.randrange(3) if chance.random() < 0.4 else number
        program.append((number, chance.choice(STEPS)))
    return program
