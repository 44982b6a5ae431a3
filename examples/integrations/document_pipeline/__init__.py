"""A document pipeline for several tenants, with FastAPI, async SQLAlchemy and PostgreSQL.

Each uploaded page is read by a job of its own, and a last job merges the pages' texts. Install the
`integrations` extra, start `dledger dev`, and run these commands in `examples/integrations`:

    export DATABASE_URL=postgresql+psycopg:///documents
    createdb documents && python -m document_pipeline.create_tables
    uvicorn document_pipeline.api:api &
    dledger worker document_pipeline.tasks:app

Then upload two pages in Base64, and get the document with the id from the response:

    curl -H 'Tenant: acme' --json '{"pages": ["b25l", "dHdv"]}' 127.0.0.1:8000/documents
    curl -H 'Tenant: acme' 127.0.0.1:8000/documents/ID
"""
