// A database operator with three planted bugs, for the tutorial in docs/chaos-tutorial.md.
package main

import (
	"context"
	"crypto/rand"
	"flag"
	"log"
	"log/slog"

	"github.com/go-logr/logr"
	batchv1 "k8s.io/api/batch/v1"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/controller/controllerutil"
	metrics "sigs.k8s.io/controller-runtime/pkg/metrics/server"
)

const finalizer = "example.com/unregister"

var bug = flag.String("bug", "", "the bug to enable: partial, duplicate or leak")

// A Database is unstructured, so that the example needs no generated code.
type Database = unstructured.Unstructured

type reconciler struct{ client.Client }

func main() {
	flag.Parse()
	ctrl.SetLogger(logr.FromSlogHandler(slog.Default().Handler()))
	manager, err := ctrl.NewManager(ctrl.GetConfigOrDie(), ctrl.Options{Metrics: metrics.Options{BindAddress: "0"}})
	if err != nil {
		log.Fatal(err)
	}
	err = ctrl.NewControllerManagedBy(manager).For(newDatabase()).Complete(reconciler{manager.GetClient()})
	if err != nil {
		log.Fatal(err)
	}
	if err := manager.Start(ctrl.SetupSignalHandler()); err != nil {
		log.Fatal(err)
	}
}

func (r reconciler) Reconcile(ctx context.Context, request ctrl.Request) (ctrl.Result, error) {
	db := newDatabase()
	err := r.Get(ctx, request.NamespacedName, db)
	switch {
	case err != nil:
		err = client.IgnoreNotFound(err)
	case db.GetDeletionTimestamp() != nil:
		err = r.unregister(ctx, db)
	case controllerutil.AddFinalizer(db, finalizer):
		err = r.Update(ctx, db)
	case db.Object["status"] == nil:
		if err = r.register(ctx, db); err == nil {
			err = r.initialize(ctx, db)
		}
	}
	return ctrl.Result{}, err
}

// ANCHOR: partial
func (r reconciler) register(ctx context.Context, db *Database) error {
	secret := &corev1.Secret{StringData: map[string]string{"password": rand.Text()}}
	secret.Name = db.GetName()
	err := r.createOwned(ctx, db, secret)
	if *bug == "partial" && errors.IsAlreadyExists(err) {
		return nil // Bug: the Secret does not prove that the catalog entry exists.
	}
	if client.IgnoreAlreadyExists(err) != nil {
		return err
	}
	return client.IgnoreAlreadyExists(r.Create(ctx, catalogEntry(db)))
}

// ANCHOR_END: partial

// ANCHOR: duplicate
func (r reconciler) initialize(ctx context.Context, db *Database) error {
	job := &batchv1.Job{}
	job.Spec.Template.Spec.RestartPolicy = corev1.RestartPolicyNever
	job.Spec.Template.Spec.Containers = []corev1.Container{{Name: "init", Image: "example.com/init:1"}}
	if *bug == "duplicate" {
		job.GenerateName = db.GetName() + "-init-" // Bug: each attempt gets a new name.
	} else {
		job.Name = db.GetName() + "-init"
	}
	if err := r.createOwned(ctx, db, job); client.IgnoreAlreadyExists(err) != nil {
		return err
	}
	db.Object["status"] = map[string]any{"job": job.Name}
	return r.Status().Update(ctx, db)
}

// ANCHOR_END: duplicate

// ANCHOR: leak
func (r reconciler) unregister(ctx context.Context, db *Database) error {
	controllerutil.RemoveFinalizer(db, finalizer)
	if *bug == "leak" {
		// Bug: once the finalizer is removed, nothing triggers another attempt.
		if err := r.Update(ctx, db); err != nil {
			return err
		}
		return r.Delete(ctx, catalogEntry(db))
	}
	if err := r.Delete(ctx, catalogEntry(db)); client.IgnoreNotFound(err) != nil {
		return err
	}
	return r.Update(ctx, db)
}

// ANCHOR_END: leak

func (r reconciler) createOwned(ctx context.Context, db *Database, object client.Object) error {
	object.SetNamespace(db.GetNamespace())
	if err := ctrl.SetControllerReference(db, object, r.Scheme()); err != nil {
		return err
	}
	return r.Create(ctx, object)
}

// catalogEntry is in another namespace, so the Database cannot own it.
func catalogEntry(db *Database) *corev1.ConfigMap {
	entry := &corev1.ConfigMap{Data: map[string]string{"secret": db.GetName()}}
	entry.Namespace, entry.Name = "kube-public", db.GetNamespace()+"."+db.GetName()
	return entry
}

func newDatabase() *Database {
	return &Database{Object: map[string]any{"apiVersion": "example.com/v1", "kind": "Database"}}
}
